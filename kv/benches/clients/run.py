#!/usr/bin/env python3
"""Real Redis clients on three nodes while a leader dies, and while all nodes are restarted.

Prints for each client how many operations failed and how long none succeeded. See kv/docs/reference.md.
"""

import argparse
import collections
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time

HERE = os.path.dirname(os.path.abspath(__file__))
CLIENTS = ["redis-cli", "redis-py", "node-redis", "node-redis-replicas", "ioredis"]
FAULTS = ["kill", "restart"]


class Cluster:
    """Three nodes in a directory, on ports that the system chose."""

    def __init__(self, program, directory):
        self.program, self.directory, self.nodes = program, directory, {}
        held = [socket.socket() for _ in range(6)]
        for one in held:
            one.bind(("127.0.0.1", 0))
        ports = [one.getsockname()[1] for one in held]
        for one in held:
            one.close()
        self.ports = dict(zip((1, 2, 3), ports))
        raft = dict(zip((1, 2, 3), ports[3:]))
        self.peers = ",".join(f"{n}=127.0.0.1:{self.ports[n]}@{raft[n]}" for n in self.ports)
        for n in self.ports:
            self.start(n, "--create")
        self.leader()

    def start(self, n, *more):
        command = [self.program, "serve", "--id", str(n), "--dir", f"{self.directory}/{n}"]
        with open(f"{self.directory}/{n}.out", "a", encoding="utf-8") as out:
            self.nodes[n] = subprocess.Popen(
                [*command, "--peers", self.peers, *more],
                stdin=subprocess.DEVNULL, stdout=out, stderr=out)

    def ask(self, n, line):
        """The first bytes of a node's answer, nothing if it does not answer."""
        try:
            with socket.create_connection(("127.0.0.1", self.ports[n]), timeout=1) as node:
                node.sendall(line + b"\r\n")
                return node.recv(4096)
        except OSError:
            return b""

    def leader(self):
        """Waits for the node that leads."""
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline:
            for n in self.ports:
                if b"role:leader\r\n" in self.ask(n, b"INFO replication"):
                    return n
            time.sleep(0.02)
        sys.exit(f"no leader within 30 s; see {self.directory}/*.out")

    def kill(self):
        """Ends the leader's process without a word."""
        self.nodes[self.leader()].kill()

    def restart(self):
        """Restarts three leaders in turn, as an upgrade does."""
        for _ in range(3):
            leader = self.leader()
            self.nodes[leader].send_signal(signal.SIGTERM)
            self.nodes[leader].wait()
            self.start(leader)
            time.sleep(2)

    def stop(self):
        for node in self.nodes.values():
            node.kill()
            node.wait()


def redis_cli(ports, seconds):
    """A script that starts redis-cli for each command and tries the next node when one is silent."""
    failed, done, pause = collections.Counter(), 0, 0.0
    end, last, node = time.monotonic() + seconds, time.monotonic(), 0
    print("ready", flush=True)
    while time.monotonic() < end:
        command = ["redis-cli", "-c", "-p", ports[node % len(ports)], "SET", "k", str(done)]
        said = subprocess.run(command, capture_output=True, text=True, check=False)
        if said.stdout.strip() == "OK":
            now = time.monotonic()
            done, pause, last = done + 1, max(pause, now - last), now
        else:
            failed[(said.stdout + said.stderr).strip().split("\n")[0][:60]] += 1
            node += 1
        time.sleep(0.005)
    pause = max(pause, time.monotonic() - last)
    print(json.dumps({"done": done, "failed": failed, "pause": pause}))


def command_of(client, options):
    """The program that plays the application."""
    if client == "redis-cli":
        return [sys.executable, os.path.abspath(__file__), "--as-redis-cli"]
    if client == "redis-py":
        return [options.python, f"{HERE}/redis_py.py"]
    return ["node", f"{HERE}/node.js", client]


def measure(client, fault, options):
    """One client meets one fault."""
    seconds = 8 if fault == "kill" else 14
    with tempfile.TemporaryDirectory(dir=options.dir) as directory:
        cluster = Cluster(options.hardlog_kv, directory)
        try:
            ports = [str(port) for port in cluster.ports.values()]
            environment = {**os.environ, "NODE_PATH": options.node_modules}
            application = subprocess.Popen(
                [*command_of(client, options), str(seconds), *ports],
                stdout=subprocess.PIPE, text=True, env=environment)
            if application.stdout.readline().strip() != "ready":
                sys.exit(f"{client} did not connect")
            time.sleep(1)
            getattr(cluster, fault)()
            result = json.loads(application.stdout.readline())
            application.wait()
            return result
        finally:
            cluster.stop()


def main():
    options = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    options.add_argument("--hardlog-kv", default="hardlog-kv", help="the program")
    options.add_argument("--dir", help="where the nodes keep their logs, by default a temporary place")
    options.add_argument("--python", default=sys.executable, help="a Python that has redis-py")
    options.add_argument("--node-modules", default="node_modules", help="where npm put its packages")
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--clients", default=",".join(CLIENTS), help="which, with commas")
    options.add_argument("--faults", default=",".join(FAULTS), help="kill, restart or both")
    options = options.parse_args()
    options.node_modules = os.path.abspath(options.node_modules)
    print("| client | fault | operations | failed | longest pause | errors |")
    print("|---|---|--:|--:|--:|---|")
    for client in options.clients.split(","):
        for fault in options.faults.split(","):
            rounds = [measure(client, fault, options) for _ in range(options.rounds)]
            errors = collections.Counter()
            for one in rounds:
                for text, count in one["failed"].items():
                    errors[re.sub(r":\d+", "", text)] += count
            each = lambda values: " / ".join(str(value) for value in values)
            print(f"| {client} | {fault} | {each(one['done'] for one in rounds)} "
                  f"| {each(sum(one['failed'].values()) for one in rounds)} "
                  f"| {each(round(one['pause'] * 1000) for one in rounds)} ms "
                  f"| {'; '.join(f'{count} × {text}' for text, count in errors.most_common(4))} |",
                  flush=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--as-redis-cli"]:
        redis_cli(sys.argv[3:], float(sys.argv[2]))
    else:
        main()
