//! Instructions for replacing a node that can no longer participate in Raft.

use std::fmt;

use hardlog::internal::{shell_quote, shell_word};
use hardlog_kv::members::{Host, Members};

use crate::settings::{NodeSettings, SEGMENT_BYTES};

/// Explains that a node has to be replaced, and how.
pub(crate) struct Replace<'a> {
    pub(crate) settings: &'a NodeSettings,
    /// The peer that detected a wiped or rolled-back disk, or `None` if the node itself found that
    /// its log may have lost a vote.
    pub(crate) known_by: Option<u64>,
    /// Whether the node keeps running to serve repair data to its peers.
    pub(crate) serves_repairs: bool,
}

impl fmt::Display for Replace<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NodeSettings { id, cluster, peers, hosts, .. } = self.settings;
        let (new, program) = (replacement_id(*id, peers), crate::program());
        let rest =
            if self.serves_repairs { " and only serves repair data to its peers" } else { "" };
        match self.known_by {
            Some(by) => writeln!(
                f,
                "node {id} runs on an empty disk or an older copy of its disk, as detected by \
                 node {by}. It may have lost a vote, so it no longer participates in Raft{rest}."
            )?,
            None => writeln!(
                f,
                "node {id} may have lost a vote because its log was damaged or comes from a backup, \
                 so it no longer participates in Raft{rest}."
            )?,
        }
        let rescue = format!("{program} rescue --dir {}", shell_quote(&self.settings.dir));
        if peers.len() == 1 && !self.serves_repairs {
            return write!(
                f,
                "If its cluster has other voters, replace it with a new node. Otherwise run:\n  \
                 {rescue}"
            );
        }
        writeln!(
            f,
            "Start a new node to replace it, with an empty directory and an id that was never \
             used; check that RAFT PEERS does not list it. NEW is its IP:PORT@RAFTPORT:"
        )?;
        writeln!(
            f,
            "  {program} serve --id {new} --dir DIR --create --join --cluster {cluster:x}{} \\",
            self.shared_flags()
        )?;
        writeln!(f, "      --peers {},{new}=NEW", shell_word(hosts.to_string()))?;
        writeln!(
            f,
            "Then add it to the cluster, and remove node {id} once RAFT PEERS shows node {new} as \
             a follower:"
        )?;
        // Names are kept, because they may not have resolved at startup.
        let address = |host: &Host| match host.ip() {
            Some(ip) => host.at(ip).client().to_string(),
            None => format!("{}:{}", host.name, host.client_port),
        };
        let others = hosts.iter().filter(|(other, _)| other != id);
        let others: Vec<_> = others.map(|(_, host)| address(host)).collect();
        let client = format!(
            "{program} client --connect {}{}",
            shell_word(others.join(",")),
            self.client_flags()
        );
        writeln!(f, "  {client} RAFT ADD {new} NEW")?;
        write!(f, "  {client} RAFT REMOVE {id}")?;
        if self.serves_repairs {
            write!(f, "\nThen stop node {id}.")?;
        }
        write!(f, "\nIf a majority of the nodes is permanently lost, see: {program} rescue --help")
    }
}

impl Replace<'_> {
    /// Returns the flags that the new node must share with this one.
    fn shared_flags(&self) -> String {
        let NodeSettings { insecure, segment_bytes, tls, access, key_files, compression, .. } =
            self.settings;
        let mut words = String::new();
        if *insecure {
            words.push_str(" --insecure");
        }
        if *segment_bytes != SEGMENT_BYTES {
            words.push_str(&format!(" --segment {}", segment_bytes >> 20));
        }
        if let Some(files) = tls {
            let authority = shell_quote(&files.authority);
            words.push_str(&format!(
                " \\\n      --tls-authority {authority} --tls-certificate FILE --tls-key FILE"
            ));
        }
        for (set, flags) in [
            (access.password.is_some(), "--password-file FILE"),
            (access.admin_password.is_some(), "--admin-password-file FILE"),
            (
                access.client_tls_certificate.is_some(),
                "--client-tls-certificate FILE --client-tls-key FILE",
            ),
            (access.client_tls_authority.is_some(), "--client-tls-authority FILE"),
            (key_files.current.is_some(), "--encryption-key-file FILE"),
            (*compression, "--compression"),
        ] {
            if set {
                words.extend([" \\\n      ", flags]);
            }
        }
        words
    }

    /// Returns the flags that `client` needs to change the membership.
    fn client_flags(&self) -> String {
        let access = &self.settings.access;
        let admin = access.admin_password.is_some();
        let flags = [
            (admin, " --user admin"),
            (admin || access.password.is_some(), " --password-file FILE"),
            (access.client_tls_certificate.is_some(), " --tls-authority FILE"),
            (access.client_tls_authority.is_some(), " --tls-certificate FILE --tls-key FILE"),
        ];
        flags.into_iter().filter_map(|(set, flags)| set.then_some(flags)).collect()
    }
}

/// Suggests an id for the node that replaces node `id`. The one after the highest in `peers` may be
/// taken, because neither `--peers` nor a rolled-back log need list the nodes that were added later.
fn replacement_id(id: u64, peers: &Members) -> u64 {
    let mut new = id.wrapping_add(1000);
    while new == 0 || peers.get(new).is_some() {
        new = new.wrapping_add(1000);
    }
    new
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{Settings, from_sources};

    #[test]
    fn the_replacement_command_includes_the_shared_settings() {
        let set = [
            ("ID", "2"),
            ("DIR", "d"),
            ("PEERS", "1=127.0.0.1:1@2,2=127.0.0.1:3@4"),
            ("CLUSTER", "2a"),
            ("SEGMENT", "8"),
            ("TLS_AUTHORITY", "a.pem"),
            ("TLS_CERTIFICATE", "c.pem"),
            ("TLS_KEY", "k.pem"),
        ];
        let set = set.map(|(name, value)| (format!("HARDLOG_KV_{name}").into(), value.into()));
        let settings = &from_sources(Settings::default(), None, set.into_iter()).unwrap();
        let text = Replace { settings, known_by: None, serves_repairs: true }.to_string();
        let parts = [
            " --cluster 2a --segment 8 \\\n      --tls-authority a.pem --tls-certificate FILE \
             --tls-key FILE \\\n      --peers 1=127.0.0.1:1@2,2=127.0.0.1:3@4,1002=NEW\n",
            " client --connect 127.0.0.1:1 RAFT REMOVE 2\n",
        ];
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    }

    #[test]
    fn the_replacement_commands_name_the_credentials_without_showing_them() {
        let set = [
            ("ID", "2"),
            ("DIR", "d"),
            ("PEERS", "1=127.0.0.1:1@2,2=127.0.0.1:3@4"),
            ("ADMIN_PASSWORD", "s3cret"),
            ("ENCRYPTION_KEY_FILE", "master.key"),
        ];
        let set = set.map(|(name, value)| (format!("HARDLOG_KV_{name}").into(), value.into()));
        let settings = &from_sources(Settings::default(), None, set.into_iter()).unwrap();
        let text = Replace { settings, known_by: None, serves_repairs: true }.to_string();
        let parts = [
            " --admin-password-file FILE ",
            " --encryption-key-file FILE ",
            " --user admin --password-file FILE RAFT ADD",
        ];
        assert!(parts.iter().all(|part| text.contains(part)) && !text.contains("s3cret"), "{text}");
    }
}
