"""The worker for python-redis-lock and redis-py. See ../protocol.rs for the protocol."""
import socket
import sys
from itertools import cycle
from threading import Thread
from time import monotonic_ns as now, sleep

import redis
import redis_lock

TTL = 30

ports, library, url = sys.argv[1:]
client = redis.Redis.from_url(url, socket_timeout=None)


def acquire(name):
    if library == "redis-py":
        lock = client.lock(name, timeout=TTL)
    else:
        lock = redis_lock.Lock(client, name, expire=TTL)
    if not lock.acquire():
        raise RuntimeError(f"failed to acquire {name}")
    return lock


def run(name, end, pause, *holds):
    samples = []
    for count, hold in enumerate(cycle(holds)):
        lock_name = f"{name}{count}" if name.endswith(":") else name
        started = now()
        lock = acquire(lock_name)
        acquired = now()
        if hold:
            sleep(hold / 1e9)
        releasing = now()
        lock.release()
        samples += started, acquired, releasing, now()
        if pause:
            sleep(pause / 1e9)
        if now() >= end:
            return samples


def replies(lines):
    for command, *args in map(str.split, lines):
        if command == "lock":
            held = acquire(args[0])
            yield now()
        elif command == "unlock":
            releasing = now()
            held.release()
            yield releasing
        elif command == "run":
            samples = run(args[0], *map(int, args[1:]))
            yield ""
        elif command == "samples":
            yield " ".join(map(str, samples))
        else:
            raise ValueError(f"unknown command: {command}")


def serve(port):
    with socket.create_connection(("127.0.0.1", port)) as harness:
        harness.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            for reply in replies(harness.makefile()):
                harness.sendall(f"{reply}\n".encode())
        except Exception as error:
            harness.sendall(f"error {type(error).__name__}: {error}\n".encode())


threads = [Thread(target=serve, args=[port]) for port in ports.split(",")]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
