"""Measures how long each application is down after a switchover, the death of a node, and the death of a cluster.

Usage, by ../apps.rs: run.py PROGRAMS FOLDER names|addresses
"""

import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from applications import Application, Client, Grpc, NatsCluster, Nginx, Postgres, RedisCluster, Sentinel
from lab import Lab, until

LOG_LINES_SHOWN = 8


@contextmanager
def failover(lab: Lab, event: str, clients: list[Client], old: str, new: str) -> Iterator[None]:
    """The clients must use `old` before the event. Otherwise it would not affect them."""
    asked = time.monotonic()
    until(lambda: [client.served_since(old, asked) for client in clients])
    begun = time.monotonic()
    yield
    for client in clients:
        seconds = client.until_served(new).served_since(new, begun) - begun
        lab.order("promise", f"{client.name} works again after {event}", round(seconds * 1000))
        errors = Counter(outcome[:80] for at, outcome in client.calls() if at > begun and outcome not in (old, new))
        print(f"  failed calls: {dict(errors)}", file=sys.stderr)


def main(lab: Lab) -> None:
    with ThreadPoolExecutor() as threads:
        deploying = [threads.submit(kind, lab) for kind in (Grpc, Nginx, NatsCluster, Sentinel, RedisCluster)]
        postgres = Postgres(lab)
        applications: list[Application] = [postgres, *(deployed.result() for deployed in deploying)]
    clients = [client for application in applications for client in application.clients]

    with failover(lab, "a switchover", [postgres.writer], "a1", "b1"):
        postgres.switch_over()
    with failover(lab, "a node's death", clients, "b2", "b1"):
        lab.order("power-off", 1, 1)
    for application in applications:
        application.prepare_second_failover()
    with failover(lab, "a cluster's death", [*clients, postgres.writer], "b1", "a1"):
        lab.order("power-off", 1)
        postgres.activate("a")


if __name__ == "__main__":
    lab = Lab(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3] == "names")
    try:
        main(lab)
    except Exception:
        for log in sorted([*lab.folder.glob("*/log"), *lab.folder.glob("*/calls")]):
            for line in log.read_text().splitlines()[-LOG_LINES_SHOWN:]:
                print(f"{log.parent.name}: {line}", file=sys.stderr)
        print(lab.cli("a", "status"), file=sys.stderr)
        raise
