#!/usr/bin/env python3
"""Makes truth tables of network policies: random policies, the same in every run, and who reaches whom under them.

The answers follow from the text of Kubernetes' API, with nothing of our own programs. The test `truth` reads them from
`tables.json`, which this writes. `--judge` first compares them with the answers of cyclonus, a program of others.
"""

import ipaddress
import json
import pathlib
import random
import re
import subprocess
import sys
import tempfile

HERE = pathlib.Path(__file__).parent
CASES = 40
NAMESPACES = "xyz"
PODS = "abc"
# In the order in which the tables have them.
PORTS = [(80, "TCP"), (81, "TCP"), (80, "UDP"), (81, "UDP")]


def address(name):
    """Where cyclonus takes a pod to be; in `tables.json` its name stands in braces."""
    namespace, pod = name.split("/")
    return f"10.0.{NAMESPACES.index(namespace)}.{PODS.index(pod) + 1}"


def names():
    return [f"{namespace}/{pod}" for namespace in NAMESPACES for pod in PODS]


def port_name(port, protocol):
    return f"serve-{port}-{protocol.lower()}"


def world(ports):
    pods = [
        {
            "Namespace": name.split("/")[0],
            "Name": name.split("/")[1],
            "Labels": {"pod": name.split("/")[1]},
            "IP": address(name),
            "Containers": [
                {"Name": port_name(*port), "Port": port[0], "PortName": port_name(*port), "Protocol": port[1]}
                for port in ports
            ],
        }
        for name in names()
    ]
    probes = [{"Protocol": protocol, "Port": port} for port, protocol in ports]
    namespaces = {namespace: {"ns": namespace} for namespace in NAMESPACES}
    return {"Probes": probes, "Resources": {"Namespaces": namespaces, "Pods": pods}}


def selector(dice, key, values):
    kind = dice.randrange(6)
    if kind == 0:
        return {}
    if kind < 4:
        return {"matchLabels": {key: dice.choice(values)}}
    operator = dice.choice(["In", "NotIn", "Exists", "DoesNotExist"])
    term = {"key": key, "operator": operator}
    if operator in ("In", "NotIn"):
        term["values"] = sorted(dice.sample(values, 2))
    return {"matchExpressions": [term]}


def peer(dice):
    pods, namespaces = selector(dice, "pod", PODS), selector(dice, "ns", NAMESPACES)
    kind = dice.randrange(5)
    if kind == 0:
        return {"podSelector": pods}
    if kind == 1:
        return {"namespaceSelector": namespaces}
    if kind < 4:
        return {"podSelector": pods, "namespaceSelector": namespaces}
    inside, outside = dice.sample(names(), 2)
    if dice.randrange(2):
        return {"ipBlock": {"cidr": f"{{{inside}}}/32"}}
    return {"ipBlock": {"cidr": "0.0.0.0/0", "except": [f"{{{outside}}}/32"]}}


def port(dice):
    number, protocol = dice.choice(PORTS)
    kind = dice.randrange(6)
    if kind == 0:
        return {"protocol": protocol}
    if kind == 1:
        return {"protocol": protocol, "port": port_name(number, protocol)}
    if kind == 2:
        return {"protocol": protocol, "port": 79, "endPort": number}
    return {"protocol": protocol, "port": number}


def rule(dice, side):
    made = {}
    if dice.randrange(5):
        made[side] = [peer(dice) for _ in range(dice.randint(1, 2))]
    if dice.randrange(3):
        made["ports"] = [port(dice) for _ in range(dice.randint(1, 2))]
        # What the name of a port means behind a mere address is the network's to say.
        if side == "to" and any("ipBlock" in other for other in made.get(side, [])):
            made["ports"] = [wanted for wanted in made["ports"] if not isinstance(wanted.get("port"), str)]
    return made


def policy(dice, number):
    types = dice.choice([["Ingress"], ["Egress"], ["Ingress", "Egress"]])
    spec = {"podSelector": selector(dice, "pod", PODS), "policyTypes": types}
    for kind, side in (("Ingress", "from"), ("Egress", "to")):
        if kind in types:
            spec[kind.lower()] = [rule(dice, side) for _ in range(dice.randint(0, 2))]
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": f"p{number}", "namespace": dice.choice(NAMESPACES)},
        "spec": spec,
    }


def is_selected(wanted, labels):
    """An empty selector selects everything; of several terms all must hold."""
    for key, value in wanted.get("matchLabels", {}).items():
        if labels.get(key) != value:
            return False
    for term in wanted.get("matchExpressions", []):
        value = labels.get(term["key"])
        holds = {
            "In": value in term.get("values", []),
            "NotIn": value not in term.get("values", []),
            "Exists": value is not None,
            "DoesNotExist": value is None,
        }
        if not holds[term["operator"]]:
            return False
    return True


def is_meant(wanted, own_namespace, name):
    """Whether one entry of `from` or `to` means a pod."""
    namespace, pod = name.split("/")
    if "ipBlock" in wanted:
        has = lambda cidr: ipaddress.ip_address(address(name)) in ipaddress.ip_network(with_addresses(cidr))
        return has(wanted["ipBlock"]["cidr"]) and not any(map(has, wanted["ipBlock"].get("except", [])))
    if "namespaceSelector" in wanted:
        if not is_selected(wanted["namespaceSelector"], {"ns": namespace}):
            return False
    elif namespace != own_namespace:
        return False
    return is_selected(wanted.get("podSelector", {}), {"pod": pod})


def is_port(wanted, number, protocol):
    """Whether one entry of `ports` means a port. All pods call their ports the same."""
    if wanted.get("protocol", "TCP") != protocol:
        return False
    first = wanted.get("port")
    if first is None:
        return True
    if isinstance(first, str):
        return first == port_name(number, protocol)
    return first <= number <= wanted.get("endPort", first)


def allows(policies, kind, side, own, other, number, protocol):
    """Pods that no policy selects for a direction are free there; others may do what one rule of one policy allows."""
    namespace, pod = own.split("/")
    selecting = [
        made["spec"]
        for made in policies
        if made["metadata"]["namespace"] == namespace
        and kind in made["spec"]["policyTypes"]
        and is_selected(made["spec"]["podSelector"], {"pod": pod})
    ]
    rules = [rule for spec in selecting for rule in spec.get(kind.lower(), [])]
    return not selecting or any(
        (not rule.get(side) or any(is_meant(wanted, namespace, other) for wanted in rule[side]))
        and (not rule.get("ports") or any(is_port(wanted, number, protocol) for wanted in rule["ports"]))
        for rule in rules
    )


def answers(policies):
    """Who reaches whom: for each sender a text with a mark for each port of each receiver, + or -."""

    def mark(sender, receiver, number, protocol):
        leaves = allows(policies, "Egress", "to", sender, receiver, number, protocol)
        enters = allows(policies, "Ingress", "from", receiver, sender, number, protocol)
        return "+" if leaves and enters else "-"

    return {
        sender: " ".join("".join(mark(sender, receiver, *port) for port in PORTS) for receiver in names())
        for sender in names()
    }


def with_addresses(text):
    return re.sub(r"\{([xyz]/[abc])\}", lambda found: address(found[1]), text)


def rows(text):
    """The rows of a table as cyclonus prints it: a name, then a mark for each receiver."""
    for line in text.splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")]
        if re.fullmatch("[xyz]/[abc]", cells[0]):
            yield cells[0], cells[1:]


def judge(program, policies):
    """As `answers`, by cyclonus."""
    with tempfile.TemporaryDirectory() as folder:
        folder = pathlib.Path(folder)
        (folder / "policies").mkdir()
        for made in policies:
            text = with_addresses(json.dumps(made))
            (folder / "policies" / f"{made['metadata']['name']}.yaml").write_text(text)
        command = [program, "analyze", "--mode", "probe", "--policy-path", folder / "policies"]
        command += ["--probe-path", folder / "world.json"]
        tables = []
        # One port at a time: cyclonus gives a number the name of the first port that has it, whatever the protocol.
        for port in PORTS:
            (folder / "world.json").write_text(json.dumps(world([port])))
            output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
            tables.append(dict(rows(output.split("Combined:\n")[1].split("\n\n")[0])))
    marks = {".": "+", "X": "-"}
    return {
        sender: " ".join("".join(marks[table[sender][place]] for table in tables) for place in range(len(names())))
        for sender in names()
    }


def main():
    program = None
    if "--judge" in sys.argv:
        built = subprocess.run([HERE / "build.sh"], check=True, stdout=subprocess.PIPE, text=True)
        program = built.stdout.strip()
    dice = random.Random(30)
    cases = []
    while len(cases) < CASES:
        policies = [policy(dice, number) for number in range(dice.randint(1, 3))]
        reached = answers(policies)
        marks = "".join(reached.values()).replace(" ", "")
        # Where nothing, or everything, passes there is little to learn.
        if 0.1 < marks.count("+") / len(marks) < 0.95:
            cases.append({"policies": policies, "reached": reached})
    wrong = [case for case in cases if program and judge(program, case["policies"]) != case["reached"]]
    for case in wrong:
        print(json.dumps(case["policies"]), judge(program, case["policies"]), case["reached"], sep="\n")
    lines = ",\n".join(json.dumps(case) for case in cases)
    (HERE / "tables.json").write_text(f"[\n{lines}\n]\n")
    judged = f", {len(cases) - len(wrong)} as cyclonus has them" if program else ""
    print(f"{len(cases)} tables{judged}", file=sys.stderr)
    sys.exit(1 if wrong else 0)


if __name__ == "__main__":
    main()
