"""Drives redis-py's Lock for redis_py.rs: one command per input line, one reply per command."""

import sys
import time

import redis

client = redis.Redis("127.0.0.1", int(sys.argv[1]), socket_timeout=20)
lock = client.lock("job", timeout=60, sleep=0.005, blocking_timeout=60)


def try_lock(ttl=None):
    lock.timeout = ttl
    return "acquired" if lock.acquire(blocking=False) else "busy"


def wait():
    return "acquired" if lock.acquire() else "busy"


def release():
    try:
        lock.release()
    except redis.exceptions.LockNotOwnedError:
        return "not owned"
    return "released"


def increment():
    """Not atomic, so two holders would lose updates."""
    with lock:
        value = int(client.get("counter"))
        time.sleep(0.001)
        client.set("counter", value + 1)
    return "done"


COMMANDS = {f.__name__: f for f in (try_lock, wait, release, increment)}

for line in sys.stdin:
    command, *args = line.split()
    print(COMMANDS[command](*map(float, args)), flush=True)
