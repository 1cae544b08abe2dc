#!/usr/bin/env python3
"""Damages the disks of a cluster in each way that there is, and shows what the nodes print and how long it takes.

    kv/tests/heal_each.py PROGRAM [NAME …]

PROGRAM is a build of hardlog-kv, and wal-tool lies beside it. Each NAME is a case; without one all are shown, one
after the other. Three nodes run on this machine, on ports that the system chose, in a directory below TMPDIR.
Afterwards every write must be there, all logs must be equal, and wal-tool must want nobody for them. Where a node
has to be replaced, the commands that it prints are typed."""
import os, pathlib, resource, re, shutil, struct, subprocess, sys, tempfile, threading, time

import upgrade
from upgrade import Cluster, ask

VALUES, PATIENCE = 200, 120
SETTINGS = {'SEGMENT': 4, 'SNAPSHOT_EVERY': 1 << 20, 'KEEP_BEHIND': 1 << 30, 'KEEP_BEHIND_SIZE': 1 << 20}


def flip(file, at, count=1):
    with open(file, 'r+b') as f:
        f.seek(at)
        old = f.read(count)
        f.seek(at)
        f.write(bytes(byte ^ 0x10 for byte in old))


def files(dir): return sorted(dir.glob('*.wal'))


def batches(file):
    """Offset, length and whether it is a marker, of each batch."""
    data = file.read_bytes()
    salt, at, found = struct.unpack_from('<Q', data, 64)[0], 8192, []
    while at + 40 <= len(data):
        magic, _, sections, bodies, _, _, flags = struct.unpack_from('<IIIIQQQ', data, at)
        if magic == 0x4C474F48 ^ (((salt ^ at) * 0x9E3779B97F4A7C15 & (1 << 64) - 1) >> 32):
            found.append((at, 40 + sections + bodies + 7 & ~7, flags & 1))
            at += found[-1][1]
        elif at > sum(found[-1][:2]) + 8192: break
        else: at += 8  # The first batches stand in pages of their own.
    return found


def large(file): return [at for at, len, marker in batches(file) if len > 20_000]


def payload(dir, of=1): flip(files(dir)[of], large(files(dir)[of])[3] + 10_000)
def head(dir): flip(files(dir)[1], large(files(dir)[1])[3] + 17)
def header(dir): flip(files(dir)[1], 20)
def index(dir): next(dir.glob('*.idx')).unlink()
def sealed(dir, of=1): files(dir)[of].unlink()
def sealed_headers(dir): [flip(files(dir)[1], at) for at in (20, 4116)]
def newest(dir): files(dir)[-1].unlink()
def newest_headers(dir): [flip(files(dir)[-1], at) for at in (20, 4116)]


def end(dir):
    """The last entries vanish, and a marker behind them stays."""
    file = [file for file in files(dir) if large(file)][-1]
    found = batches(file)
    marker = max(n for n, (_, _, marker) in enumerate(found) if marker)
    for at, _, _ in found[found.index(next(b for b in found if b[0] == large(file)[-2])):marker]: flip(file, at + 17)


def torn(dir):
    """As a power cut leaves it."""
    at, length, _ = batches(files(dir)[-1])[-1]
    flip(files(dir)[-1], at + length // 2)


def snapshot(dir):
    for file in (dir / 'snapshots').iterdir(): flip(file, file.stat().st_size // 2)


def wiped(dir): shutil.rmtree(dir)


def put_back(dir):
    shutil.rmtree(dir)
    shutil.copytree(dir.with_suffix('.kept'), dir)


def info(port): return dict(line.split(':', 1) for line in ask(port, 'RAFT', 'INFO').split('\r\n') if ':' in line)


class Trial(Cluster):
    """Three nodes with the same log. What node 2 was since its last start is in `states`."""

    def __init__(self, program, name):
        super().__init__(pathlib.Path(tempfile.mkdtemp(prefix=f'heal-{name}-')))
        self.program, self.states, self.said = program, [], {}
        for id in self.clients: self.start(id, program, create=True)
        self.fill('key', VALUES)

    def fill(self, name, count):
        for n in range(count): self.anybody('SET', f'{name}-{n}', f'{n:08} ' * 7000)
        for id in self.running: self.caught_up(id)

    def kill(self, id):
        process = self.running.pop(id)
        process.kill()
        process.wait()

    def begin(self, *ids, **how):
        """Starts nodes; what they print from now on is shown."""
        for id in ids:
            self.said.setdefault(id, (self.dir / f'{id}.out').stat().st_size)
            self.start(id, self.program, **how)

    def until(self, is_so, id=2):
        end = time.monotonic() + PATIENCE
        while time.monotonic() < end and self.running[id].poll() is None:
            try: state = info(self.clients[id])
            except OSError: continue
            if id == 2 and self.states[-1:] != [state['standing']]: self.states.append(state['standing'])
            if is_so(state): return
            time.sleep(.01)
        sys.exit(f'node {id} is not as expected: see {self.dir}/{id}.out')

    def healed(self, *ids):
        """Waits until the nodes have what the others have, or will never take part again."""
        for id in ids: self.until(lambda now: now['standing'] in ('whole', 'replace'), id)
        newest = max(int(info(self.clients[id])['applied']) for id in self.running)
        for id in ids: self.until(lambda now: now['standing'] == 'replace' or int(now['applied']) >= newest, id)

    def check(self):
        """Nothing is lost, and nobody is needed."""
        lost = [n for n in range(VALUES) if self.anybody('GET', f'key-{n}') != f'{n:08} ' * 7000]
        if lost: sys.exit(f'lost: {lost}')
        dirs = [self.dir / str(id) for id in self.running]
        tool = pathlib.Path(self.program).with_name('wal-tool')
        wants = lambda *words: subprocess.run([tool, *words], stdout=subprocess.PIPE, text=True)
        # What nobody reads is found by a node that reads its whole log, in a few seconds.
        end = time.monotonic() + PATIENCE
        while any(wants('verify', dir).returncode > 1 for dir in dirs) and time.monotonic() < end: time.sleep(.5)
        for id in list(self.running): self.stop(id)
        for words in [('verify', dir) for dir in dirs] + [('diff', *dirs)]:
            said = wants(*words)
            if said.returncode > 1: sys.exit(said.stdout)


def alone(trial, damage):
    """Node 2 is damaged while it is down."""
    trial.kill(2)
    damage(trial.dir / '2')
    trial.anybody('SET', 'meanwhile', 1)
    trial.begin(2, create=damage == wiped)
    trial.healed(2)
    if trial.states[-1] == 'replace': replace(trial)


def replace(trial):
    """Types what node 2 says, with a directory and an address for the new node."""
    time.sleep(1)
    said = (trial.dir / '2.out').read_text().split('Start a new node')[-1].replace('\\\n', '')
    client, raft = upgrade.free_ports(2)
    said = said.replace('DIR', str(trial.dir / '4')).replace('NEW', f'127.0.0.1:{client}@{raft}')
    serve, add, remove = [line.strip() for line in said.split('\n') if line.startswith('  ')]
    run = lambda command: subprocess.run(command, shell=True, stdout=subprocess.PIPE, text=True, check=True).stdout
    with open(trial.dir / '4.out', 'w') as out:
        trial.running[4] = subprocess.Popen('exec ' + serve, shell=True, stdout=out, stderr=out)
    run(add)
    trial.clients[4] = client
    peers = add.split(' RAFT ')[0] + ' RAFT PEERS'
    end = time.monotonic() + PATIENCE
    # A follower may hear later than the leader that there is a node 4.
    while not re.search(r'\nid\n4\n(?:(?!\nid\n).)*?\nrole\nfollower\n', run(peers), re.S):
        if time.monotonic() > end: sys.exit('node 4 does not become a follower')
        time.sleep(.1)
    run(remove)
    trial.stop(2)
    trial.caught_up(4)


def after_snapshot(trial, damage):
    for port in trial.clients.values(): ask(port, 'RAFT', 'SNAPSHOT')
    time.sleep(2)
    alone(trial, damage)


def after_copy(trial, damage):
    trial.stop(2)
    shutil.copytree(trial.dir / '2', trial.dir / '2.kept')
    trial.start(2, trial.program)
    trial.caught_up(2)
    trial.anybody('SET', 'later', 1)
    time.sleep(1)
    alone(trial, damage)


def after_marker(trial, damage):
    time.sleep(12)  # A node writes a marker at least so often.
    alone(trial, damage)


def while_running(trial, damage):
    """Nodes 1 and 3 have only a bad snapshot of what node 2 lacks. Their next one takes its place."""
    trial.kill(2)
    trial.fill('more', VALUES)
    for id in 1, 3:
        trial.until(lambda now: int(now['first']) > VALUES, id)
        damage(trial.dir / str(id))
    trial.begin(2)
    trial.healed(2)
    for port in trial.clients.values(): ask(port, 'RAFT', 'SNAPSHOT')


def killed(trial, damage):
    """Node 2 is killed three times while it heals."""
    trial.kill(2)
    damage(trial.dir / '2')
    for pause in 0, .1, .3:
        trial.begin(2)
        trial.until(lambda now: now['standing'] == 'patient')
        time.sleep(pause)
        trial.kill(2)
    trial.begin(2)
    trial.healed(2)


def without_room(trial, damage):
    """No file of node 2 may grow to the size of a segment, which counts as a full disk."""
    trial.kill(2)
    damage(trial.dir / '2')
    _, most = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, most))
    trial.begin(2, restore_signals=False)
    resource.setrlimit(resource.RLIMIT_FSIZE, (most, most))
    trial.until(lambda now: 'waiting for space' in (trial.dir / '2.out').read_text())
    resource.prlimit(trial.running[2].pid, resource.RLIMIT_FSIZE, (most, most))
    trial.healed(2)


def everywhere(trial, damage):
    """All nodes are damaged in different places while clients write, and one is killed while it heals."""
    written, done = [], threading.Event()

    def write():
        while not done.is_set():
            trial.anybody('SET', f'load-{len(written)}', len(written))
            written.append(len(written))

    writers = [threading.Thread(target=write)]
    for writer in writers: writer.start()
    try:
        for id in trial.clients: trial.kill(id)
        payload(trial.dir / '1', 0)
        head(trial.dir / '3')
        damage(trial.dir / '2', 2)
        trial.begin(1, 2, 3)
        trial.until(lambda now: now['standing'] == 'patient')
        trial.kill(2)
        trial.begin(2)
        trial.healed(1, 2, 3)
    finally:
        done.set()
        for writer in writers: writer.join()
    lost = [n for n in written if trial.anybody('GET', f'load-{n}') != str(n)]
    if lost: sys.exit(f'lost: {lost}')
    print(f'{len(written)} writes meanwhile')


CASES = {
    'payload': (alone, payload), 'one-header': (alone, header), 'index': (alone, index), 'torn-end': (alone, torn),
    'head': (alone, head), 'removed-file': (alone, sealed), 'both-headers': (alone, sealed_headers),
    'lost-end': (after_marker, end), 'snapshot': (after_snapshot, snapshot),
    'running-snapshot': (while_running, snapshot), 'newest-headers': (alone, newest_headers),
    'newest-removed': (alone, newest), 'put-back': (after_copy, put_back), 'wiped': (alone, wiped),
    'killed': (killed, sealed), 'full-disk': (without_room, sealed),
    'everywhere': (everywhere, sealed),
}


def show(program, name):
    course, damage = CASES[name]
    keep = {'SNAPSHOT_EVERY': 4, 'KEEP_BEHIND': 0} if course == while_running else {}
    os.environ.update({f'HARDLOG_KV_{name}': str(value) for name, value in {**SETTINGS, **keep}.items()})
    trial = Trial(program, name)
    try:
        begun = time.monotonic()
        course(trial, damage)
        took = time.monotonic() - begun
        time.sleep(1)
        print(f'## {name}: {", then ".join(trial.states)}; {took:.1f} s')
        for id, from_ in trial.said.items(): print((trial.dir / f'{id}.out').read_text()[from_:], flush=True)
        trial.check()
    finally:
        for id in list(trial.running): trial.kill(id)
    shutil.rmtree(trial.dir)


if __name__ == '__main__':
    program, *names = sys.argv[1:] or sys.exit(__doc__)
    upgrade.PATIENCE = PATIENCE
    for name in names or CASES: show(program, name)
