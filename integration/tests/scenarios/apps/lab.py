"""The lab of ../apps.rs, which takes orders on standard output. Nodes are called a1, a2, b1 and b2."""

import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

# Only ends a hang.
WAIT_SECONDS = 60
DOMAIN = "shop.svc.clusterset.local"


class Failure(Exception):
    """A command or a check has failed."""


def require(holds: object, otherwise: object) -> None:
    if not holds:
        raise Failure(otherwise)


def until(attempt: Callable[[], object]) -> None:
    """Repeats `attempt` while it raises a Failure."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            attempt()
            return
        except Failure:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.5)


def run(words: list[str], text: str = "") -> str:
    done = subprocess.run(words, input=text, capture_output=True, text=True, timeout=WAIT_SECONDS)
    require(done.returncode == 0, f"{words[-6:]}: {done.stdout}{done.stderr}")
    return done.stdout.strip()


class Lab:
    def __init__(self, programs: Path, folder: Path, by_names: bool) -> None:
        self.folder, self.by_names = folder / "apps", by_names
        folders = [programs / "usr/bin", programs / "usr/sbin", *programs.glob("usr/lib/postgresql/*/bin")]
        self.path = ":".join(map(str, folders)) + ":/usr/bin:/bin"
        self.turn = threading.Lock()

    def order(self, *words: object) -> Any:
        with self.turn:
            print(*words, sep="\t", flush=True)
            return json.loads(sys.stdin.readline())

    def cli(self, cluster: str, line: str, text: str = "") -> str:
        command = self.order("cli", "ab".index(cluster))
        return run([*command["words"], *line.split()], text)

    def apply(self, cluster: str, kind: str, metadata: dict[str, object], **rest: object) -> None:
        metadata = {"namespace": "shop", **metadata}
        manifest: dict[str, object] = {"apiVersion": "clustermesh.io/v1", "kind": kind, "metadata": metadata, **rest}
        self.cli(cluster, "apply -f -", json.dumps(manifest))

    def service(self, name: str, port: int, **spec: object) -> str:
        """Declares a global Service in both clusters, and returns its DNS name."""
        spec = {"selector": {name: "member"}, "ports": [{"port": port}], **spec}
        for cluster in "ab":
            self.apply(cluster, "Service", {"name": name, "annotations": {"service.cilium.io/global": "true"}}, spec=spec)
        return f"{name}.{DOMAIN}"

    def pod_names(self, name: str, port: int) -> None:
        """Declares a headless Service, as a StatefulSet has."""
        self.service(name, port, clusterIP="None", publishNotReadyAddresses=True)


class Pod:
    """It belongs to the Service `app`, and to `services`."""

    def __init__(self, lab: Lab, app: str, node: str, *services: str, suffix: str = "") -> None:
        self.name, cluster = f"{app}-{node}{suffix}", node[0]
        lab.apply(cluster, "Workload", {"name": self.name, "labels": dict.fromkeys([app, *services], "member")})
        added = lab.order("add-pod", "ab".index(cluster), int(node[1]) - 1, self.name)
        # Other pods reach it by this. The search domain completes the name.
        self.host: str = f"{self.name}.{cluster}.{app}" if lab.by_names else added["address"]
        self.folder = lab.folder / self.name
        self.folder.mkdir(parents=True)
        self.enter = [*added["words"], "-i", "-C", str(self.folder), f"PATH={lab.path}", f"NODE={node}"]

    def write(self, name: str, text: str) -> None:
        (self.folder / name).write_text("".join(line.strip() + "\n" for line in text.splitlines()))

    def run(self, line: str, *more: str) -> str:
        return run([*self.enter, *line.split(), *more])

    def until_says(self, expected: str, line: str, *more: str) -> None:
        until(lambda: require(expected in (said := self.run(line, *more)), f"{self.name}: no {expected!r} in {said}"))

    def resolve(self, host: str) -> str:
        self.until_says("STREAM", f"getent ahostsv4 {host}")
        return self.run(f"getent ahostsv4 {host}").split()[0]

    def start(self, line: str, *more: str) -> None:
        """The program ends with its node, or with the lab."""
        with (self.folder / "log").open("a") as log:
            subprocess.Popen([*self.enter, *line.split(), *more], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
