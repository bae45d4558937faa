"""Runs in a pod. `clients.py KIND ARGUMENT...` calls for ever, and writes the time and the answering node of each call to `calls`."""

# Only `make test-apps` installs the client libraries.
# mypy: disable-error-code="import"

import http.client
import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

Call = Callable[[], object]
DEADLINE_SECONDS = 2
PAUSE_SECONDS = 0.25
# Only a primary accepts this script. The path of its configuration names its node.
REDIS_WRITE = "redis.call('incr', KEYS[1]); return string.match(redis.call('info', 'server'), '([ab]%d)[^/]*/redis.conf')"


def channel(host: str) -> Call:
    """A missed deadline keeps the connection."""
    import grpc

    method = grpc.insecure_channel(f"{host}:50051").unary_unary("/lab/Node")
    return lambda: method(b"", timeout=DEADLINE_SECONDS).decode()


def serve_grpc() -> None:
    import grpc

    methods = {"Node": grpc.unary_unary_rpc_method_handler(lambda *_: os.environ["NODE"].encode())}
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("lab", methods)])
    server.add_insecure_port("[::]:50051")
    server.start()
    server.wait_for_termination()


def web(host: str) -> Call:
    """It has no timeout, which would make nginx close its connection to the backend."""

    def call() -> str:
        connection = http.client.HTTPConnection(host, 8080)
        connection.request("GET", "/")
        return connection.getresponse().read().decode()

    return call


def pool(host: str, database: str, query: str) -> Call:
    """It has no timeout."""
    import psycopg_pool

    connections = psycopg_pool.ConnectionPool(f"host={host} dbname={database} user=postgres")
    connections.wait()

    def call() -> object:
        with connections.connection() as connection:
            return list(connection.execute(query, prepare=False))[0][0]

    return call


def sentinel(*hosts: str) -> Call:
    import redis

    primary = redis.Sentinel([(host, 26379) for host in hosts], socket_timeout=DEADLINE_SECONDS).master_for("main")
    return lambda: primary.execute_command("EVAL", REDIS_WRITE, 1, "key").decode()


def redis_cluster(host: str) -> Call:
    words = ["redis-cli", "-c", "-h", host, "eval", REDIS_WRITE, "1", "key"]
    return lambda: subprocess.check_output(words, stderr=subprocess.STDOUT, text=True, timeout=DEADLINE_SECONDS).strip()


class Nats:
    """Debian has no client library for Python."""

    def __init__(self, host: str) -> None:
        self.socket = socket.create_connection((host, 4222), DEADLINE_SECONDS)
        self.node = json.loads(self.expect(rb"INFO (.*)\r\n")[1])["server_name"]
        self.send('CONNECT {"verbose": false}')

    def send(self, text: str) -> None:
        self.socket.sendall(f"{text}\r\nPING\r\n".encode())
        self.expect(b"PONG")

    def expect(self, pattern: bytes) -> re.Match[bytes]:
        received = b""
        while not (found := re.search(pattern, received)):
            if not (more := self.socket.recv(4096)):
                raise ConnectionResetError
            if b"PING" in more:
                self.socket.sendall(b"PONG\r\n")
            received += more
        return found


def nats(publish_at: str, subscribe_at: str) -> Call:
    """The subscriber only waits, and connects again only after a reset."""
    publisher, subject = Nats(publish_at), f"news{os.getpid()}"
    subscriber: Nats | None = None

    def call() -> object:
        nonlocal subscriber
        if subscriber is None:
            new = Nats(subscribe_at)
            new.send(f"SUB {subject} 1")
            subscriber = new
            # The other servers learn of a subscription a moment later.
            time.sleep(PAUSE_SECONDS)
        number = str(time.monotonic_ns())
        publisher.send(f"PUB {subject} {len(number)}\r\n{number}")
        try:
            subscriber.expect(number.encode())
        except ConnectionError:
            subscriber = None
            raise
        return subscriber.node

    return call


def watch(kind: Callable[..., Call], arguments: list[str]) -> None:
    call = None
    with open("calls", "a", buffering=1) as calls:
        while True:
            try:
                call = call or kind(*arguments)
                outcome = call()
            except Exception as error:
                outcome = repr(error)
            print(time.monotonic(), *str(outcome)[:200].split() or ["nothing"], file=calls)
            time.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    if sys.argv[1] == "serve_grpc":
        serve_grpc()
    else:
        watch(globals()[sys.argv[1]], sys.argv[2:])
