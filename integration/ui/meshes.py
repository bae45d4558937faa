"""Made-up meshes for the picture, in the form of `/api/mesh` and `/api/service`."""

from typing import Any

Json = dict[str, Any]
REGIONS = ["ap-south", "eu-central", "eu-west", "sa-east", "us-east", "us-west"]


def place(kind: str, name: str, size: int, round_trip_ms: int, path: str = "direct") -> Json:
    link = {"paths": [path], "encrypted": "none" if path == "tunnel" else "all", "roundTripMs": round_trip_ms,
            "lossPercent": 0, "answered": 6, "unanswered": 0}
    vms = [f"{name.split('/')[-1]}-{number}" for number in range(size)] if kind == "vms" else []
    return {"id": f"{kind} {name}", "kind": kind, "name": name, "size": size, "vms": vms, "link": link,
            "verdict": "ok", "problems": [], "possibleProblems": []}


def places(clusters: int) -> list[Json]:
    """A mesh of more than two clusters also has 4,000 VMs."""
    found = [place("own", "east", 6, 0), place("peer", "west", 6, 23)]
    for number in range(clusters - 2):
        name = f"{REGIONS[number % 6]}-{number // 6 + 1}" if number else "production-ap-southeast-2-blue-1"
        path = {3: "relay-udp", 7: "tunnel", 9: "relay-tcp"}.get(number % 11, "direct")
        found.append(place("peer", name, 3 + number * 37 % 200, 4 + number * 53 % 240, path))
    if clusters > 2:
        found += [place("vms", "stores/till", 3700, 41, "relay-tcp"), place("vms", "ci/runner", 288, 2), place("vms", "shop/db", 12, 0)]
    return found


def overview(clusters: int, is_well: bool, peer_text: str) -> Json:
    found = places(clusters)
    problems: list[Json] = []

    def mark(index: int, severity: str, code: str, subject: str, cause: str, remedy: str, **more: Any) -> None:
        found[index]["problems"].append(len(problems))
        found[index]["verdict"] = "warning" if severity == "warning" else "failing"
        problems.append({"level": "warning" if severity == "warning" else "error", "text": cause, "severity": severity,
                         "code": code, "object": subject, "cause": cause, "remedy": remedy, "pending": False,
                         "sinceUnixMs": 1796119200000, "nodes": [], "nodesTotal": 0, **more})

    if is_well:
        return {"headline": "OK: no problem is known", "places": found, "problems": problems}
    mark(1, "critical", "peer-cut-off", "peer west", "no packet passes between west and 6 of 6 nodes of east",
         "open UDP 51871 and 51872 (`encryption.port`)")
    found[1]["link"].update(answered=0, unanswered=6, roundTripMs=None, lossPercent=100)
    mark(0, "warning", "service-mismatch", "service shop/service-0", f"west calls this port {peer_text}",
         "give each port the same name and protocol in all clusters")
    if clusters > 2:
        mark(4, "error", "packet-loss", found[4]["id"], "15 % of the probes are lost", "check the network between the clusters")
        found[4]["link"]["lossPercent"] = 15
        mark(-3, "warning", "node-dead", "", "the agent is not connected, and probes get no answer", "start these machines",
             nodes=found[-3]["vms"][:5], nodesTotal=41)
    headline = "FAILING: 1 critical, " + ("1 error, 2 warnings" if clusters > 2 else "1 warning")
    return {"headline": headline, "places": found, "problems": problems}


def backends(clusters: int, is_well: bool) -> list[Json]:
    homes = [("east", "node-2"), ("west", "node-1"), *([("east", "db-3"), ("eu-central-1", "node-1")] if clusters > 2 else [])]
    used = [home for home in homes if is_well or home[0] != "west"]
    return [{"cluster": home[0], "node": home[1], "pod": "web", "addresses": ["10.1.1.5"], "health": "ready", "used": home in used,
             "sharePercent": 100 / len(used) if home in used else 0, "why": "" if home in used else "its node does not answer"}
            for home in homes]
