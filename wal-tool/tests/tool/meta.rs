//! The manual page, the shell completions, and the documented commands that install them.

use std::{fs, path::Path, process::Command};

use crate::{TOOL, code, run, text};

/// Returns the commands that `--help` lists, except `help`.
fn commands() -> Vec<String> {
    let all = crate::keys::commands_in_help("");
    assert!(all.len() > 20 && all.contains(&"verify".to_owned()), "{all:?}");
    all
}

#[test]
fn the_short_help_fits_one_screen_and_names_every_command() {
    let help = text(&run(Path::new("."), "-h").stdout);
    assert!(help.lines().count() <= 23 && help.lines().all(|line| line.len() <= 80), "{help}");
    assert!(commands().iter().all(|name| help.contains(name)), "{help}");
    assert_eq!(commands()[..4], ["status", "verify", "dump", "repair"]);
}

#[test]
fn a_mistyped_command_gets_a_suggestion() {
    for (line, exit) in
        [("verfy n1", 2), ("--json verfy n1", 2), ("verfy --quick n1", 2), ("verfy", 4)]
    {
        let output = run(Path::new("."), line);
        let message = text(&output.stderr);
        assert!(message.contains("verfy") && message.contains("verify"), "{line}: {message}");
        assert_eq!(code(&output), exit, "{line}");
    }
}

#[test]
fn completions_for_every_shell_include_all_commands() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = run(Path::new("."), &format!("completions {shell}"));
        assert_eq!(code(&output), 0, "{shell}");
        let script = text(&output.stdout);
        for command in commands() {
            assert!(script.contains(&command), "{shell}: {command}");
        }
        for option in ["plan-digest", "accept-loss", "from-replica", "format"] {
            assert!(script.contains(option), "{shell}: {option}");
        }
    }
    assert_eq!(code(&run(Path::new("."), "completions csh")), 2);
}

#[test]
fn bash_completes_a_command() {
    let script = "source <(\"$1\" completions bash)\n\
                  COMP_WORDS=(wal-tool ver) COMP_CWORD=1 COMP_LINE='wal-tool ver' COMP_POINT=12\n\
                  _wal__tool wal-tool ver wal-tool; echo \"${COMPREPLY[@]}\"";
    let output =
        Command::new("bash").args(["-c", script, "bash", TOOL]).output().expect("there is bash");
    assert_eq!(text(&output.stdout).trim(), "verify", "{output:?}");
}

#[test]
fn the_manual_has_every_command_with_its_options_and_every_exit_code() {
    let output = run(Path::new("."), "man");
    assert_eq!(code(&output), 0);
    let page = text(&output.stdout);
    for command in commands() {
        let head = format!("\n.SS \"wal\\-tool {}\"\n", command.replace('-', "\\-"));
        assert!(page.contains(&head) || page.contains(head.trim_end_matches("\"\n")), "{command}");
    }
    let (_, codes) = page.split_once(".SH \"EXIT STATUS\"").expect("the page lists the exit codes");
    for exit in [0, 1, 2, 3, 4, 5, 6, 7, 130] {
        assert!(codes.contains(&format!("\\fB{exit}\\fR\n")), "{exit}: {codes}");
    }
    for option in ["\\-\\-plan\\-digest", "\\-\\-follow", "\\-\\-seconds", "\\-\\-color"] {
        assert!(page.contains(option), "{option}");
    }
    // Every line that starts with a dot must be a known roff request.
    let requests = ["SH", "SS", "TP", "PP", "TH", "ie", "el", "br", "RS", "RE", "IP"];
    for line in page.lines().filter(|line| line.starts_with('.')) {
        let request = line[1..].split_whitespace().next().unwrap_or_default();
        assert!(requests.contains(&request), "{line}");
    }
}

/// Runs the documented commands verbatim. `cargo install` would take minutes, so a script stands in
/// for it and copies the binary to the same place.
#[test]
fn the_documented_commands_install_the_binary_manual_and_completions() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let guard = crate::PAGES.lock();
    let doc = fs::read_to_string(root.join("../docs/wal-tool.md")).expect("read the file");
    drop(guard);
    let block = doc.split("```").find(|block| block.contains("cargo install"));
    let lines = block.expect("an install line").trim_start_matches("sh").trim();
    let home = tempfile::tempdir().expect("create a temporary directory");
    let (prefix, programs) = (home.path().join("prefix"), home.path().join("programs"));
    fs::create_dir(&programs).expect("create the directory");
    let cargo = format!(
        "#!/bin/bash\nset -eu\n[ \"$*\" = \"install --locked --path wal-tool --root $PREFIX\" ]\n\
         mkdir -p \"$PREFIX/bin\"\ncp {TOOL} \"$PREFIX/bin/wal-tool\"\n"
    );
    // A process that another test is starting can inherit this file while it is open for writing.
    // It cannot be executed then, but a copy can.
    fs::write(programs.join("script"), cargo).expect("write the file");
    let copied = Command::new("install").args(["script", "cargo"]).current_dir(&programs).status();
    assert!(copied.expect("run install").success());
    let path = format!(
        "{}:{}",
        programs.display(),
        std::env::var("PATH").expect("the environment variable is set")
    );
    let output = Command::new("sh")
        .args(["-euc", lines])
        .env("PATH", path)
        .env("PREFIX", &prefix)
        .current_dir(root.join(".."))
        .output()
        .expect("run the command");
    assert!(output.status.success(), "{output:?}");
    let installed = |name: &str| text(&fs::read(prefix.join(name)).expect(name));
    let same = |name: &str, arguments: &str| {
        assert_eq!(installed(name), text(&run(root, arguments).stdout), "{name}");
    };
    assert!(Command::new(prefix.join("bin/wal-tool")).arg("--version").status().is_ok());
    same("share/man/man1/wal-tool.1", "man");
    same("share/bash-completion/completions/wal-tool", "completions bash");
    same("share/zsh/site-functions/_wal-tool", "completions zsh");
    same("share/fish/vendor_completions.d/wal-tool.fish", "completions fish");
}
