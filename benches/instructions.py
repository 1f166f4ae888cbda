#!/usr/bin/env python3
"""Counts the server's instructions per lock and unlock with callgrind, for two versions of the scripts.

Usage: benches/instructions.py REVISION

Compares the working tree with REVISION. Needs valgrind, and runs $LEASEHOLD_SERVER_BIN, which must
be a redis-server binary rather than a wrapper.
"""

import hashlib
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from pathlib import Path

CYCLES = 300
LUA = "src/protocol/lua"
RECORD = "src/protocol/record.rs"
IDENTITY = "host=worker-1 pid=12345 thread=main"
CONTACT = f"channel=leasehold:{uuid.uuid4().hex}"


def identity(revision):
    """Returns what the client says about itself, which includes its TTL in later revisions."""
    search = ["git", "grep", "-q", " ttl=", *filter(None, [revision]), "--", RECORD]
    has_ttl = subprocess.run(search).returncode == 0
    return f"{IDENTITY} ttl=30000" if has_ttl else IDENTITY


def assemble(revision, name):
    """Concatenates a script's files as the macro in mod.rs does."""

    def read(path):
        if revision is None:
            return Path(LUA, path).read_text()
        return subprocess.check_output(["git", "show", f"{revision}:{LUA}/{path}"], text=True)

    definition = re.search(rf'= ("{name}".*?);', read("mod.rs"), re.S)[1]
    source = read("lib/prelude.lua")
    for script, libraries in re.findall(r'"([\w/]+)"\s+uses \[(.*?)\]', definition, re.S):
        for library in re.findall(r"[\w/]+", libraries):
            source += read(f"lib/{library}.lua")
        source += read(f"{script}.lua")
    return source


class Server:
    def __init__(self, directory):
        self.directory = Path(directory)
        self.process = subprocess.Popen(
            ["valgrind", "-q", "--tool=callgrind", "--callgrind-out-file=out"]
            # Leaves out the periodic tasks, whose share depends on the speed of the machine.
            + ["--toggle-collect=readQueryFromClient"]
            + [os.environ.get("LEASEHOLD_SERVER_BIN", "redis-server")]
            + ["--port", "0", "--unixsocket", "socket", "--save", "", "--hz", "1"],
            cwd=directory,
            stdout=subprocess.DEVNULL,
        )
        connection = socket.socket(socket.AF_UNIX)
        while connection.connect_ex(f"{directory}/socket") != 0:
            assert self.process.poll() is None, "the server has exited"
            time.sleep(0.1)
        self.stream = connection.makefile("rwb")

    def call(self, *arguments):
        self.stream.write(b"*%d\r\n" % len(arguments))
        for argument in map(str, arguments):
            self.stream.write(f"${len(argument.encode())}\r\n{argument}\r\n".encode())
        self.stream.flush()
        return self.read()

    def read(self):
        line = self.stream.readline().decode().strip()
        kind, text = line[0], line[1:]
        assert kind != "-", text
        if kind == "*":
            return [self.read() for _ in range(int(text))]
        if kind == "$":
            return None if text == "-1" else self.stream.read(int(text) + 2)[:-2].decode()
        return text

    def count(self):
        """Returns the number of instructions since the last call."""
        subprocess.run(["callgrind_control", "--dump", str(self.process.pid)], capture_output=True)
        (dump,) = self.directory.glob("out.*")
        instructions = int(re.search(r"^summary: (\d+)", dump.read_text(), re.M)[1])
        dump.unlink()
        return instructions


class Mutex:
    """Sends the requests of a client to a standalone server, or to one Redlock node."""

    def __init__(self, server, revision, directory):
        self.server, self.is_redlock = server, directory == "redlock"
        self.identity = identity(revision)
        names = ["acquire", "release"] + ["yield"] * self.is_redlock
        sources = {name: assemble(revision, f"{directory}/{name}") for name in names}
        self.testifies = "testimony" in sources["release"]
        self.scripts = {name: server.call("SCRIPT", "LOAD", sources[name]) for name in names}

    def run(self, script, name, *arguments):
        keys = [name] + [f"{{{name}}}:lh{end}" for end in ["", ":waiters", ":queue", ":wake"]]
        if self.is_redlock and script != "release":
            keys.append("leasehold:lh:boot")
        return self.server.call("EVALSHA", self.scripts[script], len(keys), *keys, *arguments)

    def acquire(self, name, owner, *attempt, script="acquire", sighting=()):
        if self.is_redlock:
            rest = [0, *attempt]
        else:
            rest = ["none", *sighting] if sighting else []
        return self.run(script, name, owner, 30000, self.identity, CONTACT, *rest)

    def release(self, name, owner, grant):
        assert grant[0] == "granted", grant
        token = grant[1]
        rest = []
        if self.is_redlock:
            rest = ["none", "none", token]
        elif self.testifies:
            rest = ["none", "none", f"{token} {token[:-3]} 29000"]
        assert self.run("release", name, owner, *rest) == "held"

    def uncontended(self, names):
        for name in names:
            owner = uuid.uuid4().hex
            self.release(name, owner, self.acquire(name, owner, 1))

    def contended(self):
        """Each holder joins the queue, and claims the lock after its predecessor's release."""
        holder = uuid.uuid4().hex
        grant = self.acquire("contended", holder, 1)
        for _ in range(CYCLES):
            waiter = uuid.uuid4().hex
            refusal = self.acquire("contended", waiter, 1)
            ticket, sighting = refusal[5:6], refusal[6:]
            if self.is_redlock:
                self.acquire("contended", waiter, 1, *ticket, script="yield")
            self.release("contended", holder, grant)
            holder = waiter
            grant = self.acquire("contended", waiter, 2, *ticket, sighting=sighting)
        self.release("contended", holder, grant)


def measure_update(server, revision):
    """Returns the instructions of one uncontended update of a shared value, in the steady state."""
    acquire, store = (
        server.call("SCRIPT", "LOAD", assemble(revision, name))
        for name in ["mutex/acquire", "value/store"]
    )
    ends = [":record", ":waiters", ":queue", ":wake"]
    lock, others = "{stock}:lh:value", ["{stock}:lh:value" + end for end in ends]
    arguments = [30000, identity(revision), CONTACT, "none", "none", 16384]
    # The first pass creates the record.
    for _ in range(2):
        server.call("SET", "stock", -1)
        server.count()
        for count in range(CYCLES):
            owner = uuid.uuid4().hex
            server.call("EVALSHA", acquire, 6, lock, *others, "stock", owner, *arguments)
            digest = hashlib.sha1(str(count - 1).encode()).hexdigest()
            change = [owner, "0123456789", 0, "none", 1, digest, "none", 0, count, 0, "KEEPTTL"]
            reply = server.call("EVALSHA", store, 6, "stock", lock, *others, *change)
            assert reply == ["stored", "1", "1"], reply
    return server.count() // CYCLES


WORKLOADS = {
    "new name": lambda mutex: mutex.uncontended(f"order:{i}" for i in range(CYCLES)),
    "reused name": lambda mutex: mutex.uncontended(["order"] * CYCLES),
    "contended": Mutex.contended,
}


def measure(server, revision, directory, workload):
    server.call("FLUSHALL")
    server.call("SCRIPT", "FLUSH")
    mutex = Mutex(server, revision, directory)
    mutex.uncontended(["warm-up"] * 50)
    server.count()
    workload(mutex)
    return server.count() // CYCLES


if len(sys.argv) != 2:
    sys.exit(__doc__)
os.chdir(Path(__file__).resolve().parents[1])
with tempfile.TemporaryDirectory() as scratch:
    server = Server(scratch)
    try:
        for directory in ["mutex", "redlock"]:
            for title, workload in WORKLOADS.items():
                old, new = (measure(server, r, directory, workload) for r in [sys.argv[1], None])
                print(f"{directory:8} {title:12} {old:9,} {new:9,} {new / old:.3f}", flush=True)
        old, new = (measure_update(server, r) for r in [sys.argv[1], None])
        print(f"{'value':8} {'update':12} {old:9,} {new:9,} {new / old:.3f}")
    finally:
        server.process.kill()
        server.process.wait()
