#!/usr/bin/env python3
"""Switches three applications from a log in memory to hardlog, and tests the results.

    adapters/switch/run.py [openraft-0.9] [openraft-0.10] [raft-rs]

Each application is copied out of the checkout, run, changed by its switch.patch, and run again.
Every node has two ext4 volumes, for its log and its state. A power cut shuts them down without a
flush, which discards the unsynced data. The nodes talk through this script, over their standard
input and output.

It needs Linux, root, protoc, patch, mkfs.ext4 and xfs_io, whose shutdown also works on ext4.
"""

import contextlib
import itertools
import json
import os
import queue
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parent.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", CHECKOUT / "target/switch")).resolve()
APPLICATIONS = ["openraft-0.9", "openraft-0.10", "raft-rs"]
CHANGED_LINES_LIMIT = 30
CLIENT = 0
FOUNDERS = [1, 2, 3]
JOINER = 4
PADDING = "x" * 8000
POWER_CUT_COUNT = 3
PATIENCE_SECONDS = 90


def run(*command, **options):
    subprocess.run(command, check=True, **options)


def eventually(what, condition):
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {PATIENCE_SECONDS} s for {what}")
        time.sleep(0.05)


class Volume:
    def __init__(self, image, path):
        self.image = image
        self.path = path
        path.mkdir()
        run("mkfs.ext4", "-q", "-m0", "-b4096", image, "24M", stdout=subprocess.DEVNULL)
        self.mount()

    def mount(self):
        run("mount", "-o", "loop", self.image, self.path)

    def unmount(self):
        run("umount", self.path)

    def fill(self):
        with contextlib.suppress(OSError), open(self.path / "filler", "ab", buffering=0) as filler:
            while True:
                filler.write(bytes(4096))

    def free_space(self):
        (self.path / "filler").unlink()


class Node:
    def __init__(self, number, cluster, root):
        self.number = number
        self.cluster = cluster
        self.dir = root / str(number)
        self.errors = root / f"{number}.errors"
        self.process = None
        self.inbox = queue.Queue()
        state = Volume(root / f"{number}.state", self.dir)
        # The log's volume is mounted inside the other, whose sync keeps the mount point.
        log = Volume(root / f"{number}.log", self.dir / "raft")
        run("sync", "--file-system", self.dir)
        self.volumes = {"state": state, "log": log}

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def start(self):
        if self.is_running():
            return
        self.inbox = queue.Queue()
        command = [self.cluster.program, str(self.number), self.dir]
        if self.process is None:
            command.append("--new-member")
        with self.errors.open("a") as errors:
            pipe = subprocess.PIPE
            self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors)
        for work in (self.send, self.receive):
            threading.Thread(target=work, args=(self.process, self.inbox), daemon=True).start()

    def send(self, process, inbox):
        for line in process.stdout:
            if line.endswith(b"\n"):
                peer, body = line.split(b" ", 1)
                self.cluster.deliver(self.number, int(peer), body)
        inbox.put(None)

    @staticmethod
    def receive(process, inbox):
        with contextlib.suppress(BrokenPipeError), process.stdin:
            for line in iter(inbox.get, None):
                process.stdin.write(line)
                process.stdin.flush()

    def switch_off(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()
        for volume in reversed(self.volumes.values()):
            volume.unmount()


class Cluster:
    def __init__(self, program):
        self.program = program
        self.nodes = {}
        self.replies = {}
        self.numbers = itertools.count(1)
        self.acknowledged = set()
        self.leader = FOUNDERS[0]

    def deliver(self, sender, peer, body):
        if peer == CLIENT:
            number, _, reply = json.loads(body)
            self.replies.get(number, queue.Queue()).put(reply)
        elif peer in self.nodes:
            self.nodes[peer].inbox.put(b"%d %s" % (sender, body))

    def ask(self, peer, request):
        if not self.nodes[peer].is_running():
            return None
        number = next(self.numbers)
        self.replies[number] = queue.Queue()
        self.deliver(CLIENT, peer, json.dumps([number, False, request]).encode() + b"\n")
        with contextlib.suppress(queue.Empty):
            return self.replies[number].get(timeout=2)

    def ask_leader(self, request):
        for peer in [self.leader, *self.nodes]:
            if self.ask(peer, request):
                self.leader = peer
                return True
        return False

    def try_write(self):
        key = f"key-{next(self.numbers)}"
        is_acknowledged = self.ask_leader({"Write": f"{key} {PADDING}"})
        if is_acknowledged:
            self.acknowledged.add(key)
        return is_acknowledged

    def write(self, count):
        for _ in range(count):
            eventually("a write", self.try_write)

    def start(self, numbers):
        for number in numbers:
            self.nodes[number].start()

    def check(self, stage, numbers):
        """Requires a new write, and every acknowledged write on each of these nodes."""
        self.write(1)
        for number in numbers:
            has_all = lambda: self.acknowledged <= set(self.ask(number, {"Keys": None}) or [])
            eventually(f"node {number} to have all writes {stage}", has_all)
        print(f"  {stage}: nodes {numbers} have all {len(self.acknowledged)} writes", flush=True)

    def cut_power(self):
        """Cuts the power of all nodes while a client writes."""
        is_cut = threading.Event()

        def write_until_cut():
            while not is_cut.is_set():
                self.try_write()

        writer = threading.Thread(target=write_until_cut, daemon=True)
        writer.start()
        time.sleep(0.3)
        dirs = [volume.path for node in self.nodes.values() for volume in node.volumes.values()]
        cuts = [subprocess.Popen(["xfs_io", "-x", "-c", "shutdown", path]) for path in dirs]
        assert not any([cut.wait() for cut in cuts]), "cannot shut a volume down"
        is_cut.set()
        for node in self.nodes.values():
            node.switch_off()
            for volume in node.volumes.values():
                volume.mount()
        writer.join()


@contextlib.contextmanager
def started_cluster(program):
    with tempfile.TemporaryDirectory() as root, contextlib.ExitStack() as cleanup:
        cluster = Cluster(program)
        for number in [*FOUNDERS, JOINER]:
            node = cluster.nodes[number] = Node(number, cluster, Path(root))
            cleanup.callback(node.switch_off)
        try:
            cluster.start(FOUNDERS)
            yield cluster
        except BaseException:
            for node in cluster.nodes.values():
                if node.errors.exists():
                    print(f"node {node.number}: {node.errors.read_text()[-2000:]}", file=sys.stderr)
            raise


def fill_log_disks(cluster, numbers):
    """Writes until the full disks delay a write. All nodes must continue without a restart."""
    volumes = [cluster.nodes[number].volumes["log"] for number in numbers]

    def is_delayed():
        for volume in volumes:
            volume.fill()
        return not cluster.try_write()

    if numbers == FOUNDERS:
        eventually("full disks to delay a write", is_delayed)
    else:
        leader = cluster.leader
        eventually("a new leader", lambda: not is_delayed() and cluster.leader != leader)
    for volume in volumes:
        volume.free_space()
    cluster.check(f"after the log volumes of {numbers} were full", FOUNDERS)


def fill_state_disks(cluster):
    """Writes until a state machine stops its node, and restarts it before and after space is freed."""
    numbers = FOUNDERS
    nodes = [cluster.nodes[number] for number in numbers]

    def has_stopped():
        for node in nodes:
            node.volumes["state"].fill()
        cluster.try_write()
        return not all(node.is_running() for node in nodes)

    eventually("a full disk to stop a node", has_stopped)
    stopped = next(node for node in nodes if not node.is_running())
    print(f"  node {stopped.number} stopped: {stopped.errors.read_text().splitlines()[-1][:300]}")
    cluster.start(numbers)
    for _ in range(3):
        cluster.try_write()
    for node in nodes:
        node.volumes["state"].free_space()
    # A node may still be exiting after an earlier error.
    time.sleep(1)
    cluster.start(numbers)
    cluster.check(f"after the state volumes of {numbers} were full", FOUNDERS)


def test_faults(cluster):
    cluster.write(60)
    for _ in range(POWER_CUT_COUNT):
        cluster.cut_power()
        cluster.start(FOUNDERS)
        cluster.check("after a power cut of all nodes", FOUNDERS)
    fill_log_disks(cluster, [cluster.leader])
    fill_log_disks(cluster, FOUNDERS)
    fill_state_disks(cluster)
    cluster.start([JOINER])
    eventually("the new member", lambda: cluster.ask_leader({"Add": JOINER}))
    cluster.check("after a member joined", [*FOUNDERS, JOINER])
    cluster.cut_power()
    # Three of the four voters are a majority only with the new member.
    majority = [*FOUNDERS[1:], JOINER]
    cluster.start(majority)
    cluster.check("after a power cut, without node 1", majority)


def build(application):
    environment = {**os.environ, "CARGO_TARGET_DIR": str(TARGET)}
    run("cargo", "build", "--quiet", cwd=application, env=environment)
    return TARGET / "debug" / f"switch-{application.name.replace('.', '-')}"


def test(name, root):
    application = shutil.copytree(HERE / name, root / name)
    shutil.copy(CHECKOUT / "Cargo.lock", application)
    print(name, flush=True)
    with started_cluster(build(application)) as cluster:
        cluster.check("with the log in memory", FOUNDERS)
    patch = (application / "switch.patch").read_text()
    marks = [line[0] for line in patch.splitlines() if not line.startswith(("+++", "---"))]
    added = marks.count("+")
    removed = marks.count("-")
    print(f"  the switch adds {added} lines and removes {removed}", flush=True)
    assert added + removed < CHANGED_LINES_LIMIT
    run("patch", "--silent", "-p1", cwd=application, input=patch, text=True)
    with started_cluster(build(application)) as cluster:
        test_faults(cluster)


def main():
    # The volumes disappear with this mount namespace, even if the script is killed.
    if "HARDLOG_SWITCH_UNSHARED" not in os.environ:
        os.environ["HARDLOG_SWITCH_UNSHARED"] = "1"
        os.execvp("unshare", ["unshare", "--mount", sys.executable, *sys.argv])
    with tempfile.TemporaryDirectory() as root:
        root = Path(root)
        (root / "hardlog").symlink_to(CHECKOUT)
        shutil.copytree(HERE / "shared", root / "shared")
        for name in sys.argv[1:] or APPLICATIONS:
            test(name, root)
    print("ok")


if __name__ == "__main__":
    main()
