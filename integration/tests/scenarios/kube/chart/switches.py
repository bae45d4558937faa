"""Changes the chart's values with each tool, and compares the objects with those of a fresh installation.

Usage: switches.py FOLDER_OF_KUBERNETES FOLDER_OF_HELM_3 FOLDER_OF_OUR_PROGRAMS, in a network namespace of its own.
No pod runs, so hooks are off. The controller runs as a process, with the variables and the permissions that the chart gives it.
"""

import contextlib
import difflib
import functools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

Json = dict[str, Any]

KUBERNETES, HELM_3, PROGRAMS = (Path(folder).resolve() for folder in sys.argv[1:])
ROOT = Path(__file__).resolve().parents[5]
CHART = ROOT / "deploy/kubernetes/chart"
KUBECTL = KUBERNETES / "kubectl"
TOOLS = {"helm-3": HELM_3 / "helm", "helm-4": KUBERNETES / "helm", "kubectl": KUBECTL}
ENTRY_POINT = "clustermesh-entry-point"
CONNECTORS = "Deployment clustermesh/clustermesh-connector"
LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
WAIT_SECONDS_MAX = 60

BASE = "entryPoint.type=LoadBalancer"
# Each state is a change of the defaults. Switches share one unless they exclude each other.
STATES = [
    BASE,
    f"""{BASE} entryPoint.udp=true entryPoint.annotations.team=net resourceQuota=false upgradeCheck=false configureCoreDNS=false
    prometheus.enabled=true prometheus.serviceMonitor.enabled=true prometheus.rules.enabled=true kubeProxyReplacement=true
    bpf.lbModeAnnotation=true ciliumCRDs=true clustermesh.policyDefaultLocalCluster=false proxy.enabled=true proxy.keepPaths=true
    gateway.enabled=true loadBalancer.requireClass=true nat46x64Gateway.enabled=true nat46x64Gateway.dns64=true bgp.enabled=true
    machines.enabled=true node.egressPoliciesForNode=false node.standbyResolver=true node.removeCNI=true spiffe.enabled=true
    spiffe.csiDriverImage=a spiffe.csiRegistrarImage=b runtime.enabled=true runtime.exportFile=true runtime.exportStdout=true
    ui.enabled=true encryption.backend=kernel server.replicas=3 securityContextConstraints=privileged podLabels.team=net
    podAnnotations.team=net logLevel=debug roster.joinSecret=invitation kubernetes.host=192.0.2.1""",
    "encryption.withinCluster=true encryption.strict=true encryption.nodes=true",
    "entryPoint.type=NodePort cni.chaining=true cni.calico=true encryption.forwarder=false uninstall=true",
    "connector.enabled=true connector.tun=true",
    "cloud.provider=gcp encryption.interCluster=false",
]
# Only an umbrella chart reads it.
UNTRIED = {"enabled"}
# The API server allocates these, or they are a tool's records.
IGNORED = {
    *("status", "uid", "resourceVersion", "generation", "creationTimestamp", "managedFields"),
    *("clusterIP", "clusterIPs", "nodePort", "healthCheckNodePort", "deprecated.daemonset.template.generation"),
    *("app.kubernetes.io/managed-by", "meta.helm.sh/release-name", "meta.helm.sh/release-namespace"),
    *(LAST_APPLIED, "clustermesh.io/lists-udp"),
}


def run(*command: str | Path, stdin: str = "") -> str:
    ended = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=2 * WAIT_SECONDS_MAX)
    if ended.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))}: {ended.stderr.strip()}")
    return ended.stdout


def until(check: Callable[[], object]) -> None:
    """Repeats `check` while it raises."""
    end = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        try:
            check()
            return
        except (AssertionError, RuntimeError):
            if time.monotonic() > end:
                raise
            time.sleep(0.3)


@contextlib.contextmanager
def started(log: Path, *command: str | Path, variables: dict[str, str] | None = None) -> Iterator[None]:
    with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file, env=os.environ | (variables or {})) as process:
        try:
            yield
        except Exception:
            print(f"{log.name}:", *log.read_text().splitlines()[-5:], sep="\n  ")
            raise
        finally:
            process.kill()


def kubeconfig(folder: Path, user: str) -> str:
    path = folder / f"{user}.kubeconfig"
    cluster = {"server": "https://127.0.0.1:6443", "certificate-authority": str(folder / "apiserver.crt")}
    path.touch(0o600)
    config = {
        "clusters": [{"name": "lab", "cluster": cluster}],
        "users": [{"name": "lab", "user": {"token": user}}],
        "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab", "namespace": "clustermesh"}}],
    }
    path.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", "current-context": "lab", **config}))
    return str(path)


@contextlib.contextmanager
def api_server(folder: Path) -> Iterator[None]:
    run("ip", "-batch", "-", stdin="link set lo up\naddress add 192.0.2.1/32 dev lo\n")
    run("openssl", "genrsa", "-out", folder / "accounts.key", "2048")
    (folder / "tokens").write_text("admin,admin,1,system:masters\ncontroller,system:serviceaccount:clustermesh:clustermesh-controller,2\n")
    os.environ.update(HOME=str(folder), KUBECONFIG=kubeconfig(folder, "admin"))
    flags = f"""--etcd-servers=http://127.0.0.1:2379 --cert-dir={folder} --bind-address=127.0.0.1 --advertise-address=192.0.2.1
        --token-auth-file={folder}/tokens --authorization-mode=RBAC --allow-privileged --service-cluster-ip-range=10.96.0.0/16
        --service-account-key-file={folder}/accounts.key --service-account-signing-key-file={folder}/accounts.key
        --service-account-issuer=lab --watch-cache=false"""
    with (
        started(folder / "etcd.log", KUBERNETES / "etcd", f"--data-dir={folder}/etcd"),
        started(folder / "api.log", KUBERNETES / "kube-apiserver", *flags.split()),
    ):
        until(lambda: run(KUBECTL, "get", "--raw=/readyz"))
        run(KUBECTL, "create", "namespace", "clustermesh")
        for kind in ("ServiceMonitor", "PrometheusRule"):
            plural, group = f"{kind.lower()}s", "monitoring.coreos.com"
            schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
            versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
            spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": versions}
            crd = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": f"{plural}.{group}"}}
            run(KUBECTL, "create", "--filename=-", stdin=json.dumps({**crd, "spec": spec}))
        yield


def controller(folder: Path) -> contextlib.AbstractContextManager[None]:
    """Without a CA it only does its upkeep."""
    pod = json.loads(run(KUBECTL, "get", "deployment/clustermesh-controller", "--output=json"))["spec"]["template"]["spec"]
    variables = {variable["name"]: variable["value"] for variable in pod["containers"][0]["env"] if "value" in variable}
    variables.update(KUBECONFIG=kubeconfig(folder, "controller"), NAMESPACE="clustermesh", POD_NAME="controller")
    command = ("controller", "--cluster=main", f"--out={folder}")
    return started(folder / "controller.log", PROGRAMS / "clustermesh-kubernetes", *command, variables=variables)


def flags_of(state: str) -> list[str]:
    return ["--no-hooks", *(f"--set={pair}" for pair in state.split())]


@functools.cache
def rendered(state: str, chart: Path) -> str:
    return run(TOOLS["helm-4"], "template", "clustermesh", chart, "--kube-version=1.34.0", *flags_of(state))


def apply(tool: str, state: str, chart: Path = CHART) -> None:
    if tool == "kubectl":
        run(KUBECTL, "apply", "--filename=-", stdin=rendered(state, chart))
    else:
        # The fresh installation has validated the objects, which takes most of Helm's time.
        flags = ("--install", "--skip-crds", "--reset-values", "--disable-openapi-validation")
        run(TOOLS[tool], "upgrade", "clustermesh", chart, *flags, *flags_of(state))


def objects(printed: str) -> dict[str, Json]:
    """Reads a list, or one object after the other."""
    found: list[Json] = []
    while printed := printed.lstrip():
        one, end = json.JSONDecoder().raw_decode(printed)
        found += one.get("items", [one])
        printed = printed[end:]
    return {f"{one['kind']} {one['metadata'].get('namespace', '')}/{one['metadata']['name']}": one for one in found}


def names(listed: list[Json]) -> str:
    items = [{key: one[key] for key in ("apiVersion", "kind", "metadata")} for one in listed]
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": items})


def essence(value: Any) -> Any:
    if isinstance(value, list):
        return [essence(item) for item in value]
    if isinstance(value, dict):
        kept = {key: essence(item) for key, item in value.items() if key not in IGNORED}
        return {key: item for key, item in kept.items() if item != {}}
    return value


def check_equal(fresh: dict[str, Json], known: dict[str, Json]) -> None:
    """Of the `known` objects, the cluster must have just those of the fresh installation."""
    live = objects(run(KUBECTL, "get", "--filename=-", "--ignore-not-found", "--output=json", stdin=names(list(known.values()))))
    lines = [json.dumps(essence(side), indent=1, sort_keys=True).splitlines() for side in (fresh, live)]
    assert lines[0] == lines[1], "\n".join(difflib.unified_diff(lines[0], lines[1], "fresh", "upgraded", lineterm="", n=8))


def entry_point(is_repaired: bool = False) -> tuple[list[str], set[str]]:
    """Returns its protocols, and the addresses at which they are served."""
    service = json.loads(run(KUBECTL, "get", "service", ENTRY_POINT, "--output=json"))
    applied = service["metadata"].get("annotations", {}).get(LAST_APPLIED, "")
    assert not (is_repaired and '"UDP"' in applied), "kubectl's record still has the UDP port"
    spec, uid = service["spec"], service["metadata"]["uid"]
    addresses = {f"{uid} {spec['clusterIP']}:{port['port']} {port['nodePort']} {port['targetPort']}" for port in spec["ports"]}
    return [port["protocol"] for port in spec["ports"]], addresses


def until_served(state: str, addresses: set[str]) -> None:
    wanted = (["TCP", "UDP"] if "entryPoint.udp=true" in state else ["TCP"], addresses)

    def check() -> None:
        found = entry_point(is_repaired=True)
        assert found == wanted, f"the entry point has {found}, not {wanted}"

    until(check)


def try_switches(tool: str, folder: Path, fresh: list[dict[str, Json]]) -> None:
    apply(tool, BASE)
    addresses, before = entry_point()[1], fresh[0]
    with controller(folder):
        for state, wanted in [*zip(STATES[1:], fresh[1:]), (BASE, fresh[0])]:
            if (CONNECTORS in before) != (CONNECTORS in wanted):
                # The chart's hook demands a new installation here. A client-side patch would miss a port of this Service.
                run(KUBECTL, "delete", "service", "clustermesh-dns")
            apply(tool, state)
            if tool == "kubectl" and (left := [one for name, one in before.items() if name not in wanted]):
                # As a GitOps tool prunes them.
                run(KUBECTL, "delete", "--filename=-", stdin=names(left))
            if "entryPoint.type" not in state:
                addresses = set()
            elif addresses:
                until_served(state, addresses)
            check_equal(wanted, before | wanted)
            before = {name: one for name, one in wanted.items() if "helm.sh/resource-policy" not in one["metadata"].get("annotations", {})}


def try_released(tool: str, folder: Path, released: Path, small: Path) -> None:
    """Begins with the Service of 0.2.0."""
    on = f"{BASE} entryPoint.udp=true"
    # After an upgrade that has turned UDP on; after an installation with UDP. kubectl turns it off only once the controller has run.
    for earlier, later in [([BASE, on], [on, BASE, on]), ([on], [on if tool == "kubectl" else BASE, BASE])]:
        run(KUBECTL, "delete", "service", ENTRY_POINT)
        apply(tool, earlier[0], released)
        addresses = entry_point()[1]
        for state in earlier[1:]:
            apply(tool, state, released)
            protocols, now = entry_point()
            has_fault = len(now) == 2 if tool == "helm-4" else protocols == ["UDP"]
            assert has_fault, f"the control lacks the fault of 0.2.0: {protocols} at {now}"
        apply(tool, later[0], small)
        assert "TCP" in entry_point()[0], "TCP must not wait for the controller"
        with controller(folder):
            until_served(later[0], addresses)
            for state in later[1:]:
                apply(tool, state, small)
                until_served(state, addresses)
            if tool != "kubectl" and earlier[1:]:
                run(TOOLS[tool], "rollback", "clustermesh", "--no-hooks")
                until_served(later[-2], addresses)


def try_refused_repair(folder: Path) -> None:
    """A port of the user's takes the place of the UDP port."""
    service = json.loads(run(KUBECTL, "get", "service", ENTRY_POINT, "--output=json"))
    service["spec"]["ports"].append({"name": "own", "protocol": "UDP", "port": service["spec"]["ports"][0]["port"]})
    service["metadata"]["annotations"]["clustermesh.io/udp"] = "true"
    run(KUBECTL, "replace", "--filename=-", stdin=json.dumps(service))

    def check() -> None:
        selector = f"--field-selector=involvedObject.uid={service['metadata']['uid']},reason=PortsNotUpdated"
        said = run(KUBECTL, "get", "events", selector, "--output=jsonpath={.items[*].message}")
        assert "Duplicate value" in said, f"the Service's events do not name the cause: {said!r}"

    with controller(folder):
        until(check)


def switches(schema: Json, path: str = "") -> Iterator[str]:
    if schema.get("type") == "boolean" or any(choice is True for choice in schema.get("enum", [])):
        yield path.lstrip(".")
    for key, below in schema.get("properties", {}).items():
        yield from switches(below, f"{path}.{key}")


def main(folder: Path) -> None:
    tried = {pair.split("=")[0] for state in STATES for pair in state.split()}
    missed = set(switches(json.loads((CHART / "values.schema.json").read_text()))) - tried - UNTRIED
    assert not missed, f"add {missed} to STATES"
    # Fewer objects are faster.
    small, released = folder / "small", folder / "released"
    shutil.copytree(CHART, small)
    for template in (small / "templates").glob("*.yaml"):
        if template.stem not in ("controller", "entry-point", "rbac"):
            template.unlink()
    shutil.copytree(small, released)
    shutil.copy(ROOT / "integration/older/0.2.0/entry-point.yaml", released / "templates")
    begun = time.monotonic()
    with api_server(folder):
        create = (KUBECTL, "create", "--filename=-", "--dry-run=server", "--output=json")
        with ThreadPoolExecutor(2) as pool:
            fresh = list(pool.map(lambda state: objects(run(*create, stdin=rendered(state, CHART))), STATES))
        for tool, program in TOOLS.items():
            print(f"{time.monotonic() - begun:.0f} s: {tool}", flush=True)
            try_switches(tool, folder, fresh)
            print(f"{time.monotonic() - begun:.0f} s: {tool}, from 0.2.0", flush=True)
            try_released(tool, folder, released, small)
            if tool != "kubectl":
                run(program, "uninstall", "clustermesh", "--no-hooks")
        try_refused_repair(folder)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(dir="/dev/shm") as temporary:
        main(Path(temporary))
