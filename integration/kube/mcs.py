#!/usr/bin/env python3
"""Checks the Multi-Cluster Services API on two connected clusters of the lab, with CoreDNS as their DNS server.

Usage: mcs.py KUBECTL FOLDER_OF_COREDNS CLUSTER CLUSTER
A cluster is KUBECONFIG,PID,PID...: the first process of each node. The clusters' names are `a` and `b`.
"""

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

Json = dict[str, Any]

HERE = Path(__file__).resolve().parent
IMAGE = "localhost/clustermesh-lab-mcs:1"
NAMESPACE = "mcs"
ZONE = f"{NAMESPACE}.svc.clusterset.local"
WAIT_SECONDS_MAX = 60
# The controller must add its block to the first. The second serves the zone itself, from our imports and slices.
COREFILES = {
    "coredns": ".:53 {\n    errors\n    kubernetes cluster.local\n    reload 2s\n}\n",
    "multicluster": ".:53 {\n    kubernetes cluster.local clusterset.local {\n        multicluster clusterset.local\n    }\n}\n",
}
TCP = {"name": "tcp", "port": 42, "protocol": "TCP"}
UDP = {"name": "udp", "port": 42, "protocol": "UDP"}
SCTP = {"name": "sctp", "port": 142, "protocol": "SCTP"}
STICKY = {"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 10}}}
SPREAD: Json = {"sessionAffinity": "None", "sessionAffinityConfig": None}
POLICIES = {"internalTrafficPolicy": "Local", "trafficDistribution": "PreferClose"}


def run(*command: str | Path, stdin: str = "") -> str:
    ended = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=120)
    if ended.returncode:
        raise RuntimeError(f"{ended.stderr}{ended.stdout}".strip())
    return ended.stdout


def until(look: Callable[[], Any], wanted: Any) -> None:
    limit = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        try:
            found = look()
        except (RuntimeError, LookupError) as error:
            found = repr(error)
        if found == wanted:
            return
        if time.monotonic() > limit:
            raise RuntimeError(f"wanted {wanted}, found {found}")
        time.sleep(0.5)


def manifest(version: str, kind: str, name: str, namespace: str = NAMESPACE, **rest: Any) -> Json:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": namespace}, **rest}


def pod(*commands: list[str], **rest: Any) -> Json:
    containers = [{"name": f"c{at}", "image": IMAGE, "command": command} for at, command in enumerate(commands)]
    return {"terminationGracePeriodSeconds": 0, "containers": containers, **rest}


def backends(kind: str, app: str, cluster: str, replicas: int, **rest: Any) -> Json:
    """Pods that answer with the name of their cluster."""
    listeners = [["socat", f"{protocol}6-LISTEN:42,reuseaddr,fork", f"SYSTEM:echo {cluster}"] for protocol in ("TCP", "UDP")]
    template = {"metadata": {"labels": {"app": app}}, "spec": pod(*listeners)}
    return manifest("apps/v1", kind, app, spec={"replicas": replicas, "selector": {"matchLabels": {"app": app}}, "template": template, **rest})


def service(name: str, **spec: Any) -> Json:
    found = manifest("v1", "Service", name, spec={"selector": {"app": "web"}, "ports": [TCP, UDP], **STICKY, **spec})
    found["metadata"] |= {"labels": {"private": "1"}, "annotations": {"private": "1"}}
    return found


def exported(name: str, mark: str = "", **spec: Any) -> list[Json]:
    marks = {"exportedLabels": {mark: "1"}, "exportedAnnotations": {mark: "1"}} if mark else {}
    return [service(name, **spec), manifest("multicluster.x-k8s.io/v1beta1", "ServiceExport", name, spec=marks)]


class Cluster:
    def __init__(self, kubectl: str, description: str) -> None:
        kubeconfig, *self.nodes = description.split(",")
        self.command = [kubectl, f"--kubeconfig={kubeconfig}"]
        self.servers: dict[str, str] = {}

    def kubectl(self, *arguments: str, namespace: str = NAMESPACE) -> str:
        return run(*self.command, f"--namespace={namespace}", *arguments)

    def apply(self, *items: Json) -> None:
        run(*self.command, "apply", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))

    def get(self, kind: str, name: str, namespace: str = NAMESPACE) -> Any:
        return json.loads(self.kubectl("get", kind, name, "--output=json", namespace=namespace))

    def imported(self, name: str) -> Any:
        return self.get("serviceimports.v1beta1.multicluster.x-k8s.io", name)

    def spec(self, name: str, *fields: str) -> Json:
        spec = self.imported(name)["spec"]
        return {field: spec.get(field) for field in fields}

    def marks(self, name: str) -> list[list[str]]:
        metadata = self.imported(name)["metadata"]
        return [[key for key in metadata[part] if "/" not in key] for part in ("labels", "annotations")]

    def condition(self, export: str, kind: str) -> str:
        found = {of["type"]: of for of in self.get("serviceexport", export)["status"]["conditions"]}[kind]
        return f"{found['status']} {found['reason']}"

    def slices(self, name: str) -> list[tuple[str, int]]:
        found = self.get("endpointslices", f"--selector=multicluster.kubernetes.io/service-name={name}")["items"]
        return [(of["metadata"]["labels"]["multicluster.kubernetes.io/source-cluster"], len(of["endpoints"])) for of in found]

    def pods(self, app: str) -> list[str]:
        return [of["status"]["podIP"] for of in self.get("pods", f"--selector=app={app}")["items"]]

    def shell(self, line: str) -> str:
        return self.kubectl("exec", "client", "--", "sh", "-c", line)

    def lookup(self, name: str, kind: str = "", server: str = "coredns") -> list[str]:
        """Addresses, or the port and target of SRV records."""
        address = self.servers[server]
        lines = self.shell(f"dig +short +tries=1 @{address} {name}. {kind or ('AAAA' if ':' in address else 'A')}").splitlines()
        return sorted(" ".join(line.split()[-2:]) for line in lines)

    def answers(self, name: str, port: int, zone: str = ZONE) -> set[str]:
        """The clusters that answer ten connections; `-` for one that fails."""
        return set(self.shell(f"for n in 0 1 2 3 4 5 6 7 8 9; do nc -d -w 2 {name}.{zone} {port} || echo -; done").split())

    def start_dns(self) -> None:
        self.kubectl("create", "namespace", NAMESPACE)
        self.kubectl("create", "clusterrole", "coredns", "--verb=list,watch", "--resource=namespaces,services,endpointslices,serviceimports")
        self.kubectl("create", "clusterrolebinding", "coredns", "--clusterrole=coredns", "--serviceaccount=kube-system:default")
        for name, corefile in COREFILES.items():
            spec = pod([name, "-conf", "/conf/Corefile"], volumes=[{"name": "conf", "configMap": {"name": name}}])
            spec["containers"][0]["volumeMounts"] = [{"name": "conf", "mountPath": "/conf"}]
            server = manifest("v1", "Pod", name, "kube-system", spec=spec)
            server["metadata"]["labels"] = {"dns": name}
            ports = [{"name": protocol.lower(), "port": 53, "protocol": protocol} for protocol in ("UDP", "TCP")]
            self.apply(
                manifest("v1", "ConfigMap", name, "kube-system", data={"Corefile": corefile}),
                manifest("v1", "Service", name, "kube-system", spec={"selector": {"dns": name}, "ports": ports}),
                server,
            )
            self.servers[name] = self.get("service", name, "kube-system")["spec"]["clusterIP"]
        resolver = {"nameservers": [self.servers["coredns"]]}
        self.apply(manifest("v1", "Pod", "client", spec=pod(["sleep", "infinity"], dnsPolicy="None", dnsConfig=resolver)))

    def version(self) -> list[str]:
        # A changed pod makes its kubelet update the ConfigMap's volume at once, instead of within a minute.
        self.kubectl("annotate", "--overwrite", "pod/coredns", f"looked={time.time()}", namespace="kube-system")
        return self.lookup("dns-version.clusterset.local", "TXT")


def load_image(coredns: str, nodes: list[str]) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        root, file = Path(folder, "root"), Path(folder, "image.tar")
        # The lab's own build lacks `forward`, and conda-forge's is too old for `multicluster`.
        prebuilt = run(HERE / "../../deploy/conda.sh", "coredns=1.8.4").strip()
        run(HERE / "../../deploy/image/root.sh", root, prebuilt, "coredns", "dig", "nc", "sh", "sleep", "socat")
        run(HERE / "../../deploy/image/root.sh", root, coredns, "multicluster=coredns")
        (root / "bin").symlink_to("usr/bin")
        run(HERE / "image.sh", root, IMAGE, file)
        for node in nodes:
            run("nsenter", "--all", f"--target={node}", "ctr", "--namespace=k8s.io", "images", "import", file)


def declare(a: Cluster, b: Cluster) -> None:
    """A's exports are the older ones, or as old and first in the alphabet."""
    unready = backends("StatefulSet", "cold", "a", 1, serviceName="cold")
    unready["spec"]["template"]["spec"]["readinessGates"] = [{"conditionType": "example.org/never"}]
    a.apply(
        unready,
        *exported("cold", clusterIP="None", selector={"app": "cold"}, publishNotReadyAddresses=True),
        *exported("spread", **SPREAD),
        backends("Deployment", "web", "a", 1),
        backends("StatefulSet", "db", "a", 2, serviceName="db", podManagementPolicy="Parallel"),
        service("private"),
        *exported("plain", "east"),
        *exported("policies", **POLICIES),
        *exported("alias", type="ExternalName", externalName="example.org"),
        *exported("db", clusterIP="None", selector={"app": "db"}, **POLICIES),
        *exported("pods", clusterIP="None"),
        *[of for name in ("twin", "union", "number", "split", "type", "both") for of in exported(name)],
        *exported("marks", "east"),
    )
    b.apply(
        backends("Deployment", "web", "b", 1),
        service("twin"),
        *exported("spread", **SPREAD),
        *exported("union", ports=[TCP, SCTP]),
        *exported("number", ports=[TCP | {"port": 4242, "targetPort": 42}]),
        *exported("split", ports=[TCP | {"name": "other", "port": 4242, "targetPort": 42}]),
        *exported("type", clusterIP="None"),
        *exported("both"),
        *exported("marks", "west"),
    )


Check = tuple[str, Callable[[Cluster], Any], Any]


def of_objects(a: Cluster) -> list[Check]:
    family = a.get("service", "plain")["spec"]["ipFamilies"]
    plain = {"type": "ClusterSetIP", "ports": [TCP, UDP], "ipFamilies": family, **STICKY}
    headless = {"type": "Headless", "ips": None, "ipFamilies": family}
    return [
        ("an import has its Service's ports, families and affinity", lambda of: of.spec("plain", *plain), plain),
        ("and its traffic policy and distribution", lambda of: of.spec("policies", *POLICIES), POLICIES),
        ("and only the exported labels and annotations", lambda of: of.marks("plain"), [["east"]] * 2),
        ("and the exporting cluster's pods in a slice", lambda of: of.slices("plain"), [("a", 1)]),
        ("a headless import has no address", lambda of: of.spec("db", *headless), headless),
        ("an ExternalName Service is not valid", lambda _: a.condition("alias", "Valid"), "False InvalidServiceType"),
        ("equal exports have no conflict", lambda of: of.condition("both", "Conflict"), "False NoConflicts"),
        ("other ports are a conflict", lambda of: of.condition("union", "Conflict"), "True PortConflict"),
        ("and the import has their union", lambda of: of.spec("union", "ports"), {"ports": [TCP, UDP, SCTP]}),
        ("another number is a conflict", lambda of: of.condition("number", "Conflict"), "True PortConflict"),
        ("and the oldest wins", lambda of: of.spec("number", "ports"), {"ports": [TCP, UDP]}),
        ("another type is a conflict", lambda of: of.condition("type", "Conflict"), "True TypeConflict"),
        ("and the oldest wins", lambda of: of.spec("type", "type"), {"type": "ClusterSetIP"}),
        ("other labels are a conflict", lambda of: of.condition("marks", "Conflict"), "True LabelsConflict,AnnotationsConflict"),
        ("and the oldest wins", lambda of: of.marks("marks"), [["east"]] * 2),
    ]


def of_names(a: Cluster, server: str) -> list[Check]:
    def other_than_import(of: Cluster, name: str) -> set[str]:
        return set(of.lookup(f"{name}.{ZONE}", server=server)) ^ set(of.imported(name)["spec"]["ips"])

    def srv(of: Cluster, name: str) -> list[str]:
        return of.lookup(f"{name}.{ZONE}", "SRV", server)

    db, label = a.pods("db"), a.pods("web")[0].replace(".", "-").replace(":", "-")
    checks: list[Check] = [
        ("the name has the import's address", lambda of: other_than_import(of, "plain"), set()),
        ("also beside a local Service", lambda of: other_than_import(of, "twin"), set()),
        ("SRV has the port", lambda of: srv(of, "plain"), [f"42 plain.{ZONE}."]),
        ("a headless name has all pods", lambda of: of.lookup(f"db.{ZONE}", server=server), sorted(db)),
        ("a StatefulSet's pod has a name", lambda of: of.lookup(f"db-1.a.db.{ZONE}", server=server), db[1:]),
        ("SRV has each pod", lambda of: srv(of, "db"), [f"42 db-{at}.a.db.{ZONE}." for at in (0, 1)]),
        ("also one without a host name", lambda of: srv(of, "pods"), [f"42 {label}.a.pods.{ZONE}."]),
        ("an unready pod has a name on request", lambda of: len(of.lookup(f"cold-0.a.cold.{ZONE}", server=server)), 1),
        ("without an export there is no name", lambda of: of.lookup(f"private.{ZONE}", server=server), []),
    ]
    return [(f"{server}: {text}", look, wanted) for text, look, wanted in checks]


def of_traffic(a: Cluster) -> list[Check]:
    local = a.get("service", "plain")["spec"]["clusterIPs"]
    return [
        ("cluster.local keeps the Service's own address", lambda _: a.lookup(f"plain.{NAMESPACE}.svc.cluster.local"), local),
        ("an import leads to all clusters", lambda of: of.answers("spread", 42), {"a", "b"}),
        ("cluster.local does not", lambda of: of.answers("spread", 42, f"{NAMESPACE}.svc.cluster.local") - {"a" if of is a else "b"}, set()),
        ("an export answers under its name", lambda of: of.answers("plain", 42), {"a"}),
        ("a Service without an export gets nothing", lambda of: of.answers("twin", 42), {"a"}),
        ("an export that loses a port gets nothing there", lambda of: of.answers("number", 42), {"a"}),
        ("each port leads to its cluster", lambda of: [of.answers("split", port) for port in (42, 4242)], [{"a"}, {"b"}]),
    ]


def main() -> int:
    kubectl, coredns, *descriptions = sys.argv[1:]
    a, b = (Cluster(kubectl, description) for description in descriptions)
    results = []

    def check(*checks: Check) -> None:
        for text, look, wanted in checks:
            begun, failure = time.monotonic(), ""
            try:
                until(lambda: [look(a), look(b)], [wanted] * 2)
            except RuntimeError as error:
                failure = f": {error}"
            results.append(not failure)
            print(f"{'FAIL' if failure else 'ok  '} {time.monotonic() - begun:4.1f} s  {text}{failure}", flush=True)

    def import_of(of: Cluster, name: str) -> str:
        return of.kubectl("get", "serviceimport", name, "--ignore-not-found", "--output=jsonpath={.status.clusters[*].cluster}")

    load_image(coredns, a.nodes + b.nodes)
    a.start_dns()
    b.start_dns()
    declare(a, b)
    check(*of_objects(a), ("CoreDNS forwards the zone without an edit by hand", Cluster.version, ['"1.0.0"']))
    until(lambda: len(a.pods("db")), 2)
    check(*of_names(a, "coredns"), *of_names(a, "multicluster"), *of_traffic(a))
    a.kubectl("delete", "serviceexport", "both", "plain")
    check(
        ("an import stays while one cluster exports", lambda of: import_of(of, "both"), "b"),
        ("it goes with the last export", lambda of: [import_of(of, "plain"), of.slices("plain"), of.lookup(f"plain.{ZONE}")], ["", [], []]),
    )
    print(f"{sum(results)} passed, {results.count(False)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
