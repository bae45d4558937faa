"""Makes `clustermesh install` and `upgrade` fail at each step, and compares the cluster with what it was before.

Usage: as switches.py. No controller and no kubelet runs, so the script itself gives the check's Job its pod.
"""

import contextlib
import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from switches import CHART, KUBECTL, PROGRAMS, TOOLS, WAIT_SECONDS_MAX, Json, api_server, run, until

KINDS = "namespaces,crds,clusterroles,clusterrolebindings,roles,rolebindings,services,secrets,deployments,daemonsets,statefulsets,jobs"
INSTALL = "install --skip-port-check --image=absent:1 --set=entryPoint.type=LoadBalancer"
WITHOUT_JOB = "--set=upgradeCheck=false"
NO_HOST_NETWORK = "!object.spec.template.spec.?hostNetwork.orValue(false)"


def kubectl(line: str) -> str:
    return run(KUBECTL, *line.split())


def create(version: str, kind: str, metadata: Json, **fields: Json) -> None:
    run(KUBECTL, "create", "--filename=-", stdin=json.dumps({"apiVersion": version, "kind": kind, "metadata": metadata, **fields}))


def state() -> list[str]:
    items = json.loads(kubectl(f"get {KINDS} --all-namespaces --output=json"))["items"]
    keys = ("namespace", "name", "uid", "generation", "labels")
    return [f"{item['kind']} {[item['metadata'].get(key) for key in keys]}" for item in items]


def clustermesh(line: str, tool: str = "helm-4") -> tuple[bool, str]:
    variables = os.environ | {"PATH": f"{TOOLS[tool].parent}:{os.environ['PATH']}"}
    command = [str(PROGRAMS / "clustermesh"), *line.split()]
    ended = subprocess.run(command, env=variables, capture_output=True, text=True, check=False, timeout=2 * WAIT_SECONDS_MAX)
    return ended.returncode == 0, ended.stderr


def succeeds(line: str, tool: str = "helm-4") -> None:
    has_succeeded, said = clustermesh(line, tool)
    assert has_succeeded, f"{line}: {said}"


def changes_nothing(line: str, *expected: str, tool: str = "helm-4") -> None:
    before = state()
    has_succeeded, said = clustermesh(line, tool)
    print(f"{tool}: {line}\n{said}", flush=True)
    assert not has_succeeded and all(words in said for words in expected), expected
    assert "may be left" not in said
    assert not (changed := set(before) ^ set(state())), changed


@contextlib.contextmanager
def admission(rule: str) -> Iterator[None]:
    """Admits the workloads that meet `rule`, in all namespaces but `exempt`."""
    version, kind, name = "admissionregistration.k8s.io/v1", "ValidatingAdmissionPolicy", {"name": "lab"}
    resources = {"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": ["*"]}
    expression = f"object.metadata.name != 'canary' && (request.namespace == 'exempt' || {rule})"
    create(version, kind, name, spec={"matchConstraints": {"resourceRules": [resources]}, "validations": [{"expression": expression}]})
    create(version, f"{kind}Binding", name, spec={"policyName": "lab", "validationActions": ["Deny"]})

    def admits_canary(is_expected: bool) -> None:
        command = [str(KUBECTL), "create", "deployment", "canary", "--image=none", "--dry-run=server"]
        assert (subprocess.run(command, capture_output=True, check=False, timeout=WAIT_SECONDS_MAX).returncode == 0) == is_expected

    until(lambda: admits_canary(False))
    yield
    kubectl(f"delete {kind}Binding,{kind} lab")
    until(lambda: admits_canary(True))


def fail_pull(namespace: str) -> None:
    listed = f"get jobs --namespace={namespace} --output=jsonpath={{.items[0].metadata.name}}"
    until(lambda: kubectl(listed))
    metadata = {"namespace": namespace, "name": "check", "labels": {"job-name": kubectl(listed)}}
    create("v1", "Pod", metadata, spec={"nodeName": "n1", "containers": [{"name": "check", "image": "absent:1"}]})
    container = {"name": "check", "image": "absent:1", "state": {"waiting": {"reason": "ImagePullBackOff"}}}
    patch = json.dumps({"status": {"containerStatuses": [container]}})
    run(KUBECTL, "patch", "pod/check", f"--namespace={namespace}", "--subresource=status", "--type=merge", f"--patch={patch}")


def main() -> None:
    create("v1", "Node", {"name": "n1"}, spec={"podCIDR": "10.1.0.0/24"})
    # An earlier installation has left these.
    kubectl("create secret generic clustermesh-ca")
    kubectl(f"create --filename={CHART}/crds/evacuations.yaml")
    kubectl("create serviceaccount default")

    # The dry run passes, and Helm fails halfway.
    with admission("request.dryRun"):
        for tool in ("helm-3", "helm-4"):
            changes_nothing(f"{INSTALL} {WITHOUT_JOB}", "removing what it has created", tool=tool)

    with ThreadPoolExecutor(1) as pool:
        kubelet = pool.submit(fail_pull, "clustermesh")
        changes_nothing(INSTALL, "node n1 cannot pull the image absent:1", "--image")
        kubelet.result()

    with admission(NO_HOST_NETWORK):
        changes_nothing(f"{INSTALL} --namespace=new --dry-run", "StatefulSet default/clustermesh-server", "new does not exist")
        changes_nothing(f"{INSTALL} --namespace=new", "StatefulSet new/clustermesh-server", "DaemonSet new/clustermesh-node")
        # The pods never get ready.
        waits = f"{INSTALL} {WITHOUT_JOB} --namespace=exempt"
        has_succeeded, said = clustermesh(f"{waits} --timeout=1s", "helm-3")
        assert not has_succeeded and "gave up" in said, said
        assert "LoadBalancer" not in kubectl("get services --all-namespaces"), said
        succeeds(f"{waits} --no-wait", "helm-3")
        assert not clustermesh(f"{waits} --timeout=1s", "helm-3")[0]
        assert "LoadBalancer" in kubectl("get services --all-namespaces"), "that run has not created it"

    # Helm 3 removes the ranges, which an apply would keep and then refuse.
    ranges = "--set-json=entryPoint.loadBalancerSourceRanges="
    succeeds(f'upgrade --no-wait {ranges}["192.0.2.0/24"]', "helm-3")
    succeeds(f"upgrade --no-wait {ranges}[] --set=entryPoint.type=NodePort", "helm-3")
    changes_nothing("upgrade --no-wait --set=ui.enabled=true --set=podLabels.team=a/b", "Deployment exempt/clustermesh-ui")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(dir="/dev/shm") as temporary, api_server(Path(temporary)):
        main()
