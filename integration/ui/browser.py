#!/usr/bin/env python3
"""Tries the page of `clustermesh ui` in Chromium, on made-up answers: 2 and 30 clusters, 4,000 VMs, 200 services, 500 flows at a time.

    integration/ui/browser.py [--screenshots FOLDER]            runs all checks
    integration/ui/browser.py --url URL --screenshots FOLDER    takes pictures of a real page, checks nothing
    integration/ui/browser.py --url URL --busy                  tries a real page, on a mesh of that size with 2,000 flows a second
    integration/ui/browser.py --url URL --stage STAGE           tries a real page, on the mesh of the scenario failover::picture
    integration/ui/browser.py --site FOLDER                     tries the site of the docs instead

Needs Debian's packages chromium and chromium-driver (`deploy/setup.sh browser`). Nothing leaves this machine.
Exit codes: 0 all is well, 1 a check failed, 2 wrong usage or no browser.
"""

import argparse
import base64
import contextlib
import datetime
import http.server
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.parse
import urllib.request

sys.dont_write_bytecode = True
import meshes

SOURCE = pathlib.Path(__file__).resolve().parents[2] / "cli/src/ui"
TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
# Only the files that the command serves.
FILES = {path: (name, TYPES[pathlib.Path(name).suffix] + "; charset=utf-8")
         for path, name in re.findall(r'"(/[^"]*)" => .*"page/([^"]+)"', (SOURCE / "page.rs").read_text())}
# A name that would run if the page took it for markup.
MARKUP = "<img src=x onerror=\"document.body.dataset.ran='yes'\">"
SERVICES = 200
FLOWS = 500
WAIT_SECONDS_MAX = 30
# The page's share of a processor, measured for so long: it asks both of its questions meanwhile. Processor time is the same
# beside other work.
BUSY_SHARE_MAX = 0.2
WATCHED_SECONDS = 7
# Age of the newest flow: the page asks every 3 s, and agents read records at once.
FLOW_AGE_MS_MAX = 30000
TAB, ENTER, ESCAPE, LEFT, RIGHT, DOWN = "\ue004", "\ue007", "\ue00c", "\ue012", "\ue014", "\ue015"
WIDE, NARROW = 1400, 390


def headers():
    """The headers that the command sends, from its source: the page must work under exactly these."""
    source = (SOURCE / "page.rs").read_text()
    policy = re.search(r'const POLICY: &str =\s*"([^"]+)"', source).group(1)
    others = re.search(r"const HEADERS: .*?= \[(.*?)\];", source, re.S).group(1)
    found = re.findall(r'\("([a-z-]+)", "([^"]+)"\)', others)
    assert len(found) >= 4, found
    return [("content-security-policy", policy), *found]


class Answers:
    """What the stand-in answers; every answer differs a little from the one before."""

    def __init__(self, screenshots):
        self.screenshots = screenshots
        self.count = 0
        self.clusters = 2
        self.is_well = False
        self.is_down = False
        # A check holds it to make the command hang.
        self.turn = threading.Lock()

    def mesh(self):
        with self.turn:
            self.count += 1
        revision = 1000 + self.count
        peer = {"clusterID": 2, "storeID": "ab", "revision": 77, "nodes": 6, "endpoints": 900, "identities": 80,
                "services": 100, "reconnects": 0, "lastContactUnixMs": int(time.time() * 1000), "lastError": "",
                "refusedRecords": {}, "refusedIncomplete": False}
        nodes = [{"name": f"node-{number}", "state": "connected" if number else "stale",
                  "applied": {"east": {"revision": revision, "behind": 0}, "west": {"revision": 70, "behind": number % 2}},
                  "lastReportAgeMs": 40, "agentVersion": "0.1.0", "podCIDRs": [f"10.1.{number}.0/24"],
                  "encryption": {"backend": "kernel", "encrypted": 5, "clear": 0, "withheld": 0,
                                 "paths": [{"cluster": "west", "path": "direct" if number else "relay-tcp", "nodes": 6,
                                            "roundTripMicros": 1500 * (number + 1)}]}}
                 for number in range(6 if self.clusters == 2 else 4006)]
        services = [self.service(number) for number in range(SERVICES)]
        status = {"cluster": "east", "clusterID": 1, "revision": revision, "quorum": True, "replicas": [], "nodes": nodes,
                  "verdict": "ok" if self.is_well else "failing",
                  "peers": [{**peer, "cluster": "west", "state": "synced"},
                            {**peer, "cluster": "north", "state": "unreachable", "lastError": MARKUP}]}
        return {**meshes.overview(self.clusters, self.is_well, MARKUP), "status": status,
                "services": {"total": SERVICES, "rows": services}}

    @staticmethod
    def pairs(cluster):
        rows = [{"state": "broken", "from": "east, west", "to": "north", "cause": MARKUP}]
        if cluster:
            rows = [{"state": "unknown", "from": "north", "to": cluster, "cause": "its server does not answer"},
                    {"state": "ok", "from": "east", "to": cluster, "cause": ""}]
        return {"summary": "1 ok, 2 broken, 0 unknown among 3 clusters", "rows": rows, "omitted": 0 if cluster else 7}

    @staticmethod
    def service(number):
        ready = 0 if number == 1 else 2
        clusters = [{"cluster": "west" if number == 2 else "east", "ready": ready, "total": 2, "evacuated": False}]
        return {"state": "ready" if ready else "down", "namespace": "shop", "name": f"service-{number}", "ready": ready,
                "total": 2, "global": True, "here": True, "addresses": [f"10.96.1.{number}"], "ports": ["80/TCP"],
                "clusters": clusters}

    def backends(self, name):
        rows = [{"cluster": "east", "node": "node-1", "pod": MARKUP, "addresses": ["10.1.1.4"], "health": "not ready",
                 "used": False, "sharePercent": 0, "why": "port 80/TCP does not answer"}, *meshes.backends(self.clusters, self.is_well)]
        return {"service": {"name": name, "backends": rows, "askedNodes": ["node-1"]}, "hint": None}

    @staticmethod
    def processes(workload):
        rows = [{"node": "east/node-1", "pod": f"{workload}-0", "container": "app", "depth": depth, "pid": 70 + depth,
                 "parentPid": 69 + depth, "uid": 0, "binary": binary, "started": "2026-12-01T10:00:00.123456789Z"}
                for depth, binary in enumerate(["/usr/bin/tini", "/usr/bin/dash", MARKUP])]
        return {"processes": rows, "incomplete": False, "silent": [{"node": "node-0", "reason": "Connection refused"}]}

    def history(self, name):
        entries = [{"time": "2026-12-01T10:00:00Z", "timeUnixMs": 1796119200000 + 1000 * number, "revision": number,
                    "category": "changes", "kind": "Service", "name": name, "action": "changed", "author": MARKUP,
                    "diff": [{"path": MARKUP, "before": False, "after": MARKUP}], "omittedFields": 0}
                   for number in [*range(1, 200), 200 + self.count]]
        gaps = [{"fromUnixMs": 0, "toUnixMs": 1796119201500, "categories": ["events"], "reason": MARKUP}]
        return {"entries": entries, "gaps": gaps, "more": True, "stale": False}

    def flows(self, only_dropped):
        def end(number, port):
            return {"pod": f"shop/service-{number}-0", "cluster": "east", "address": f"10.1.0.{number}", "port": port}

        now = datetime.datetime.now(datetime.timezone.utc)
        flows, edges = [], []
        for number in range(FLOWS):
            dropped = number % 10 == 0
            if dropped or not only_dropped:
                time_text = (now - datetime.timedelta(milliseconds=number)).isoformat().replace("+00:00", "Z")
                flows.append({"time": time_text, "node": "east/node-1", "from": end(number % 50, 40000 + self.count),
                              "to": end(number % 50 + 50, 80), "dropped": dropped, "summary": "TCP Flags: SYN"})
        for number in range(60):
            dropped = 3 if number % 10 == 0 else 0
            if dropped or not only_dropped:
                edges.append({"from": {"cluster": "east", "name": f"shop/service-{number}"},
                              "to": {"cluster": "west", "name": f"shop/service-{number // 2 + 60}"}, "flows": 60 - number,
                              "dropped": dropped, "ports": ["80/TCP"], "reason": MARKUP if dropped else ""})
        nodes = {"total": 6, "asked": 6, "silent": [{"node": "node-0", "reason": "Connection refused"}]}
        # Only without a filter the map comes from the servers, which know whole minutes.
        from_servers = {} if only_dropped else {"minutes": 2}
        return {"flows": flows, "edges": edges, "lost": 0, "nodes": nodes, **from_servers}


def stand_in(answers):
    """Serves the page's own files with made-up answers; returns the server."""
    sent = headers()

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self):
            url = urllib.parse.urlsplit(self.path)
            asked = dict(urllib.parse.parse_qsl(url.query))
            status, kind = 200, "application/json"
            if url.path in FILES:
                name, kind = FILES[url.path]
                content = (SOURCE / "page" / name).read_bytes()
            elif answers.is_down:
                status, content = 502, b'{"error": "cannot connect to the server"}'
            elif url.path == "/api/mesh":
                content = json.dumps(answers.mesh()).encode()
            elif url.path == "/api/pairs":
                content = json.dumps(answers.pairs(asked.get("cluster"))).encode()
            elif url.path == "/api/service":
                content = json.dumps(answers.backends(asked["name"])).encode()
            elif url.path == "/api/flows":
                content = json.dumps(answers.flows("dropped" in asked)).encode()
            elif url.path == "/api/history":
                content = json.dumps(answers.history(asked.get("object", MARKUP))).encode()
            elif url.path == "/api/processes":
                content = json.dumps(answers.processes(asked["workload"])).encode()
            else:
                status, content = 404, b"{}"
            self.send_response(status)
            for name, value in [*sent, ("content-type", kind), ("content-length", str(len(content)))]:
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(content)

        def handle(self):
            # A reload abandons the requests under way.
            with contextlib.suppress(ConnectionError):
                super().handle()

        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


class Browser:
    """Chromium by the WebDriver protocol."""

    def __init__(self):
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        self.address = f"http://127.0.0.1:{port}"
        self.driver = subprocess.Popen(["chromedriver", f"--port={port}"], stdout=subprocess.DEVNULL)
        self.session = None
        # No proxy: everything is on this machine.
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        arguments = ["--headless=new", "--window-size=1400,1000", "--no-first-run", "--disable-background-networking",
                     "--disable-component-update", "--disable-sync", "--no-proxy-server",
                     "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
        if os.geteuid() == 0:
            arguments.append("--no-sandbox")
        wanted = {"browserName": "chrome", "goog:chromeOptions": {"args": arguments},
                  "goog:loggingPrefs": {"browser": "ALL"}}
        try:
            until("chromedriver", self.is_ready)
            made = self.call("POST", "/session", {"capabilities": {"alwaysMatch": wanted}})
            self.session = made["sessionId"]
        except BaseException:
            self.close()
            raise

    def is_ready(self):
        try:
            return self.call("GET", "/status")["ready"]
        except OSError:
            return False

    def call(self, method, path, body=None):
        prefix = f"/session/{self.session}" if self.session else ""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.address + prefix + path, data, {"content-type": "application/json"},
                                         method=method)
        try:
            with self.opener.open(request, timeout=60) as answer:
                return json.load(answer)["value"]
        except urllib.error.HTTPError as error:
            raise RuntimeError(f"{path}: {error.read().decode(errors='replace')[:500]}") from None

    def run(self, script, *arguments):
        return self.call("POST", "/execute/sync", {"script": script, "args": list(arguments)})

    def press(self, key):
        actions = [{"type": "keyDown", "value": key}, {"type": "keyUp", "value": key}]
        self.call("POST", "/actions", {"actions": [{"type": "key", "id": "keyboard", "actions": actions}]})

    def command(self, name, **parameters):
        """A command of Chromium's own protocol."""
        return self.call("POST", "/goog/cdp/execute", {"cmd": name, "params": parameters})

    def prefer(self, scheme):
        self.command("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def resize(self, width, height=1000):
        self.command("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)
        self.run("return new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")

    def text(self, selector):
        return self.run("return [...document.querySelectorAll(arguments[0])].map((one) => one.textContent).join('|')", selector)

    def click(self, selector):
        [element] = self.call("POST", "/element", {"using": "css selector", "value": selector}).values()
        self.call("POST", f"/element/{element}/click", {})

    def picture(self, folder, name):
        if folder:
            folder.mkdir(parents=True, exist_ok=True)
            (folder / f"{name}.png").write_bytes(base64.b64decode(self.call("GET", "/screenshot")))

    def close(self):
        try:
            if self.session:
                self.call("DELETE", "")
        finally:
            self.driver.terminate()
            self.driver.wait()


def until(what, look):
    """Waits until `look` returns something true, and returns it."""
    end = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        seen = look()
        if seen:
            return seen
        if time.monotonic() > end:
            raise AssertionError(f"after {WAIT_SECONDS_MAX} s still not: {what}")
        time.sleep(0.1)


def rows(browser, name):
    return browser.run("return document.querySelectorAll(`#${arguments[0]} > tr`).length", name)


def load(browser, answers, clusters, is_well):
    answers.clusters, answers.is_well = clusters, is_well
    browser.call("POST", "/refresh", {})
    until("the Service's traffic", lambda: browser.text(".share"))
    browser.run("scrollTo(0, 0)")


def green(browser):
    """The elements that have a green text, ground or line."""
    return browser.run("""
        const isGreen = (colour) => {
          const [red, green, blue] = (colour.match(/\\d+/g) ?? []).map(Number);
          return green > red + 30 && green > blue + 30;
        };
        return [...document.querySelectorAll('body *')].filter((element) => {
          const style = getComputedStyle(element);
          return [style.color, style.backgroundColor, style.stroke].some(isGreen);
        }).map((element) => element.outerHTML.slice(0, 80))""")


def check_legible(browser, _):
    """At any width, the picture's texts neither overlap nor leave their boxes, and each wire ends at its card."""
    script = """
        const all = (selector) => [...document.querySelectorAll(selector)];
        const box = (element) => element.getBoundingClientRect();
        const parts = all('.card, .link > span');
        const overlap = (a, b) => a.left < b.right - 1 && b.left < a.right - 1 && a.top < b.bottom - 1 && b.top < a.bottom - 1;
        const origin = box(document.getElementById('picture'));
        const ends = all('.wire path:first-child').map((path) => path.getPointAtLength(path.getTotalLength()));
        const isWired = ({ left, right, top, bottom }) => ends.some(({ x, y }) =>
          Math.abs(y + origin.top - (top + bottom) / 2) < 2 && [left, right].some((side) => Math.abs(x + origin.left - side) < 2));
        return [
          ...parts.filter((one) => parts.some((other) => one !== other && overlap(box(one), box(other)))),
          ...[...parts, ...all('html, #picture')].filter((one) => one.scrollWidth > one.clientWidth + 1),
          ...all('.side .card').filter((card) => !isWired(box(card))),
        ].map((one) => one.textContent.slice(0, 60))"""
    for width in [NARROW, 900, 1280, WIDE]:
        browser.resize(width)
        assert browser.run(script) == [], (width, browser.run(script))


def check_picture(browser, answers):
    for clusters, places, used in [(2, 2, "east|west"), (30, 33, "east|eu-central-1|west|shop/db")]:
        load(browser, answers, clusters, True)
        assert browser.text("#verdict") == "✓OK: no problem is known"
        assert browser.text(".place .badge").count("✓") == places
        assert browser.text('[data-key="peer west"] .link > *') == "23 ms · 0 % loss|direct · encrypted"
        assert browser.text(".used .name") == used, browser.text(".used .name")
        take_pictures(browser, answers.screenshots, f"{clusters}-healthy-")
        load(browser, answers, clusters, False)
        assert browser.text('.failing:not(.used)[data-key="peer west"] :is(.mark, .measured)') == "peer-cut-off|no answer"
        take_pictures(browser, answers.screenshots, f"{clusters}-failing-")
        check_legible(browser, answers)
        assert browser.run("return document.getElementById('overview').getBoundingClientRect().bottom < innerHeight")


def check_marks_lead_to_remedies(browser, answers):
    load(browser, answers, 30, False)
    # Its backends are ready, but the condition decides.
    assert browser.text("#service-rows tr:first-child td:nth-child(2)") == "!\u00a0service-mismatch"
    assert "west: peer-cut-off" in browser.text("#service-rows tr:nth-child(2)")
    browser.click('[data-key="peer west"]')
    assert browser.text("#problems .subject") == "✕peer west"
    assert "Remedy: open UDP 51871" in browser.text("#problems") and "its node does not answer" in browser.text("#details")
    browser.picture(answers.screenshots, "30-selected")
    browser.click("#all-problems")
    browser.click('[data-place="vms stores/till"]')
    assert browser.text("[aria-pressed=true] .name") == "stores/till"
    browser.press(ESCAPE)
    browser.click('#traced [value=""]')
    assert not browser.text(".share")
    browser.click("[data-service]")
    until("the Service's traffic", lambda: browser.text(".share"))


def check_picture_by_keyboard(browser, answers):
    load(browser, answers, 30, False)
    browser.run("document.getElementById('traced').focus()")
    for key, name in [(TAB, "east"), (DOWN, "ap-south-2"), (RIGHT, "east"), (LEFT, None), (ENTER, None)]:
        browser.press(key)
        assert name in [None, browser.text(":focus .name")], browser.text(":focus .name")
    before = answers.count
    until("two more answers", lambda: answers.count >= before + 2)
    assert browser.text("#left :focus .name") == browser.text("#wrong")
    browser.press(TAB)
    assert browser.run("return document.activeElement.id") == "panel"
    browser.press(ESCAPE)
    assert browser.text("#wrong") == "Problems"


def check_never_green_when_stale(browser, answers):
    def until_grey():
        until("no verdict", lambda: "UNKNOWN: no new data" in browser.text("#verdict"))
        assert green(browser) == [] and "✓" not in browser.text("#overview") and not browser.text(".share")

    load(browser, answers, 2, True)
    answers.is_down = True
    until_grey()
    assert "cannot connect" in browser.text("#problems")
    browser.picture(answers.screenshots, "2-stale")
    answers.is_down = False
    until("green again", lambda: green(browser))
    with answers.turn:
        until_grey()
    until("green again", lambda: green(browser))


def check_real_links(browser, _):
    shares = "|".join(f"{percent} % of traffic" for percent in [25, 25, 50])
    until("traffic to all places", lambda: browser.text(".ok.used .share") == shares)
    assert browser.text(".name") == "east|vm-1|west"
    assert re.fullmatch(r"(<?\d+ ms · \d+ % lossdirect · encrypted\|?){2}", browser.text(".link")), browser.text(".link")
    print(f"        the service map has: {browser.text('#edge-rows td') or 'nothing'}")


def check_real_cut(browser, _):
    until("the failover", lambda: browser.text(".used .name") == "east|vm-1")
    assert "west: peer-cut-off" in browser.text("#service-rows")
    browser.click('.failing[data-key="peer west"]')
    assert "peer-cut-off" in browser.text("#problems") and "51871" in browser.text("#problems")
    browser.click("#all-problems")


def check_real_outage(browser, _):
    until("the reason", lambda: browser.text("#problems .failing"))
    assert green(browser) == []


def check_everything_is_there(browser, _):
    until("flows", lambda: rows(browser, "flow-rows") == FLOWS)
    until("services", lambda: rows(browser, "service-rows") == SERVICES)
    assert rows(browser, "cluster-rows") == 3
    paths = browser.run("""const body = document.getElementById('cluster-rows');
        const column = [...body.parentNode.tHead.rows[0].cells].findIndex((cell) => cell.textContent === 'Paths');
        return [...body.rows].map((row) => row.cells[column].textContent)""")
    assert sorted(paths) == ["", "", "30 direct (9.0 ms), 6 relay-tcp (1.5 ms)"], paths
    browser.click("#nodes summary")
    until("nodes", lambda: rows(browser, "node-rows") == 6)
    assert browser.run("return document.querySelectorAll('#drawing rect').length") > 20
    assert "node-0 (Connection refused)" in browser.run("return document.getElementById('flow-note').textContent")


def check_names_stay_text(browser, _):
    until("the last error", lambda: MARKUP in browser.run("return document.getElementById('cluster-rows').textContent"))
    assert MARKUP in browser.text("#problems")
    assert browser.run("return document.images.length") == 0
    assert browser.run("return document.body.dataset.ran ?? null") is None


def check_keyboard(browser, answers):
    """Opens a service with keys alone. New answers leave the focus where it is."""
    browser.run("document.activeElement.blur()")
    focused = "return document.querySelector('#service-rows :focus')?.dataset.key ?? null"
    for _ in range(40):
        browser.press(TAB)
        if browser.run(focused):
            break
    name = browser.run(focused)
    assert name == "shop/service-0", name
    browser.press(ENTER)
    backends = "return document.querySelector('#service-rows table')?.textContent ?? ''"
    until("its backends", lambda: "port 80/TCP does not answer" in browser.run(backends))
    assert browser.run("return document.activeElement.getAttribute('aria-expanded')") == "true"
    before = answers.count
    until("two more answers", lambda: answers.count >= before + 2)
    assert browser.run(focused) == name
    browser.press(ENTER)
    until("no backends", lambda: browser.run(backends) == "")


def check_filters(browser, _):
    browser.run("document.querySelector('[name=dropped]').click()")
    until("dropped flows only", lambda: rows(browser, "flow-rows") == FLOWS // 10)
    note = "return document.getElementById('map-note').textContent"
    until("the agents' map", lambda: "The last minute." in browser.run(note))
    assert rows(browser, "edge-rows") == 6
    browser.run("document.querySelector('[name=dropped]').click()")
    until("all flows", lambda: rows(browser, "flow-rows") == FLOWS)
    until("the servers' map", lambda: "The last 2 minutes." in browser.run(note))
    assert rows(browser, "edge-rows") == 60
    find = "const field = document.getElementById('find'); field.value = arguments[0]; field.dispatchEvent(new Event('input'))"
    browser.run(find, "service-19")
    assert rows(browser, "service-rows") == 11
    browser.run(find, "")
    assert rows(browser, "service-rows") == SERVICES


def check_pairs(browser, answers):
    def choose(name):
        browser.run("const list = document.getElementById('paired'); list.value = arguments[0]; list.dispatchEvent(new Event('change'))", name)

    until("the broken pairs", lambda: MARKUP in browser.text("#pair-rows"))
    assert "2 broken" in browser.text("#pair-note") and "7 more" in browser.text("#pair-note")
    choose("west")
    until("all pairs of west", lambda: rows(browser, "pair-rows") == 2 and browser.text("#pair-rows .good"))
    answers.is_down = True
    until("no old pair", lambda: rows(browser, "pair-rows") == 0 and "unknown" in browser.text("#pair-note"))
    answers.is_down = False
    until("the choice is kept", lambda: rows(browser, "pair-rows") == 2)
    choose("")


def check_process_tree(browser, _):
    browser.run("const field = document.querySelector('[name=workload]'); field.value = 'shop/web'; field.focus()")
    browser.press(ENTER)
    until("3 processes", lambda: rows(browser, "process-rows") == 3)
    last = browser.run("return document.getElementById('process-rows').lastChild.textContent")
    assert last.startswith(f"\u2003└\u00a0{MARKUP}") and "shop/web-0" in last and "2026" in last, last
    assert "node-0" in browser.run("return document.getElementById('process-note').textContent")


def check_timeline(browser, _):
    """Gaps stand among the entries, users' text stays text, and a diff stays open while entries arrive."""
    def items():
        return browser.run("return [...document.querySelectorAll('#timeline li')].map((item) => item.textContent)")

    first = until("entries", items)
    assert len(first) == 201 and "Gap until" in first[-2], first[-3:]
    assert f"- {MARKUP}: false" in first[-1] and f"by {MARKUP}, revision 1" in first[-1], first[-1]
    assert browser.run("return document.images.length") == 0
    browser.run("document.querySelector('#timeline li:last-child summary').focus()")
    browser.press(ENTER)
    newest = items()[0]
    until("a new entry", lambda: items()[0] != newest)
    assert browser.run("return document.activeElement.parentElement.open")
    browser.run("document.querySelector('[name=object]').focus()")
    for key in ["v", "m", ENTER]:
        browser.press(key)
    until("one object", lambda: "Service/vm" in items()[0])


def check_screen_readers(browser, _):
    """Every control has a name, every table a caption, and headings leave out no level."""
    nameless = browser.run("""
        const name = (element) => element.labels?.length || element.textContent.trim() || element.getAttribute('aria-label');
        const controls = document.querySelectorAll('input, select, button, a, summary, [tabindex="0"]');
        return [...controls].filter((element) => !name(element)).map((element) => element.outerHTML)""")
    assert nameless == [], nameless
    assert browser.run("return [...document.querySelectorAll('table')].every((table) => table.caption)")
    levels = browser.run("return [...document.querySelectorAll('h1, h2, h3')].map((one) => Number(one.tagName[1]))")
    assert levels[0] == 1 and all(after - before <= 1 for before, after in zip(levels, levels[1:])), levels


def check_contrast(browser, _):
    """Text stands out from its ground by 4.5 to 1, light and dark (WCAG 2.2, level AA)."""
    script = """
        const channels = (colour) => colour.match(/[\\d.]+/g).map(Number);
        const light = (colour) => {
          const part = (value) => (value / 255 <= 0.04045 ? value / 255 / 12.92 : ((value / 255 + 0.055) / 1.055) ** 2.4);
          const [red, green, blue] = channels(colour).map(part);
          return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
        };
        const ground = (element) => {
          for (let one = element; one; one = one.parentElement) {
            const colour = getComputedStyle(one).backgroundColor;
            if (channels(colour)[3] !== 0) return colour;
          }
          return 'rgb(255, 255, 255)';
        };
        const faint = new Set();
        for (const element of document.querySelectorAll('body *:not(svg, svg *, option, noscript)')) {
          const hasText = [...element.childNodes].some((node) => node.nodeType === 3 && node.data.trim());
          if (!hasText) continue;
          const style = getComputedStyle(element);
          const [a, b] = [light(style.color), light(ground(element))];
          const ratio = (Math.max(a, b) + 0.05) / (Math.min(a, b) + 0.05);
          if (ratio < 4.5) faint.add(`${element.tagName}.${element.className}: ${ratio.toFixed(1)}`);
        }
        return [...faint]"""
    for scheme in ["dark", "light"]:
        browser.prefer(scheme)
        faint = browser.run(script)
        assert faint == [], f"{scheme}: {faint}"


def check_stays_quick(browser, _):
    """New rows for every flow leave the page time for its user."""
    def busy_seconds():
        metrics = browser.command("Performance.getMetrics")["metrics"]
        return next(metric["value"] for metric in metrics if metric["name"] == "TaskDuration")

    browser.command("Performance.enable", timeDomain="threadTicks")
    before = busy_seconds()
    time.sleep(WATCHED_SECONDS)
    share = (busy_seconds() - before) / WATCHED_SECONDS
    print(f"        {share:.1%} of a processor")
    assert 0 < share < BUSY_SHARE_MAX, share


def check_all_of_a_busy_mesh(browser, _):
    until("flows", lambda: rows(browser, "flow-rows") == FLOWS)
    until("services", lambda: rows(browser, "service-rows") == SERVICES)
    until("clusters", lambda: rows(browser, "cluster-rows") == 3)
    until("the timeline", lambda: browser.run("return document.querySelectorAll('#timeline details').length"))
    until("the map", lambda: browser.run("return document.querySelectorAll('#drawing rect').length") >= 2)


def check_flows_are_new(browser, _):
    age = "return Date.now() - new Date(document.querySelector('#flow-rows time').dateTime)"
    for _ in range(3):
        before = browser.run("return document.querySelector('#flow-rows').textContent")
        until("other flows", lambda: browser.run("return document.querySelector('#flow-rows').textContent") != before)
        assert browser.run(age) < FLOW_AGE_MS_MAX, browser.run(age)


def check_no_complaints(browser, _):
    """The browser has refused nothing, neither by the policy nor for a fault in a script."""
    entries = browser.call("POST", "/se/log", {"type": "browser"})
    severe = [entry["message"] for entry in entries if entry["level"] == "SEVERE"]
    assert severe == [], severe


def check_search(browser, site):
    """A word from the middle of a page leads to its section."""
    browser.call("POST", "/url", {"url": (site / "index.html").as_uri()})
    browser.press("s")
    until("the search field", lambda: browser.run("return document.activeElement.type") == "search")
    for key in "outlier":
        browser.press(key)
    link = "document.querySelector('#mdbook-searchresults a[href$=outlier-detection]')"
    until("a result", lambda: browser.run(f"return {link}"))
    browser.run(f"{link}.click()")
    until("its page", lambda: browser.run("return location.pathname").endswith("services.html"))


def check_diagrams(browser, site):
    """Mermaid draws each of them, without a network."""
    counts = {page: page.read_text().count('class="mermaid"') for page in site.rglob("*.html")}
    assert any(counts.values())
    drawn = "return document.querySelectorAll('.mermaid > svg[aria-roledescription]:not([aria-roledescription=error])').length"
    for page, count in counts.items():
        if count:
            browser.call("POST", "/url", {"url": page.as_uri()})
            until(f"{count} diagrams in {page}", lambda: browser.run(drawn) == count)


SITE_CHECKS = [check_search, check_diagrams, check_no_complaints]
CHECKS = [check_everything_is_there, check_picture, check_marks_lead_to_remedies, check_picture_by_keyboard,
          check_names_stay_text, check_keyboard, check_filters, check_process_tree, check_timeline, check_screen_readers,
          check_contrast, check_stays_quick, check_no_complaints, check_pairs, check_never_green_when_stale]
STAGE_CHECKS = {"healthy": [check_real_links, check_legible, check_no_complaints],
                "cut-off": [check_real_cut, check_legible, check_no_complaints],
                "no-server": [check_real_outage]}
BUSY_CHECKS = [check_all_of_a_busy_mesh, check_flows_are_new, check_stays_quick, check_no_complaints]


def run_checks(browser, answers, checks):
    """Runs all of them; returns how many have failed."""
    failed = 0
    for check in checks:
        name = check.__name__.removeprefix("check_").replace("_", " ")
        try:
            check(browser, answers)
            print(f"ok      {name}")
        except (AssertionError, RuntimeError) as error:
            failed += 1
            print(f"FAILED  {name}: {error}")
    return failed


def take_pictures(browser, folder, prefix=""):
    if not folder:
        return
    for name, scheme, width in [("narrow", "light", NARROW), ("dark", "dark", WIDE), ("light", "light", WIDE)]:
        browser.prefer(scheme)
        browser.run("scrollTo(0, 0)")
        browser.resize(width)
        browser.picture(folder, prefix + name)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--screenshots", metavar="FOLDER", type=pathlib.Path)
    parser.add_argument("--url", help="address that `clustermesh ui` prints")
    parser.add_argument("--busy", action="store_true")
    parser.add_argument("--stage", choices=STAGE_CHECKS)
    parser.add_argument("--site", metavar="FOLDER", type=pathlib.Path)
    arguments = parser.parse_args()
    if arguments.url and not (arguments.screenshots or arguments.busy or arguments.stage):
        parser.error("--url needs --screenshots, --busy or --stage")
    if (arguments.busy or arguments.stage) and not arguments.url:
        parser.error("--busy and --stage need --url")
    if not shutil.which("chromedriver"):
        print("chromedriver not found: run deploy/setup.sh browser", file=sys.stderr)
        return 2
    answers = Answers(arguments.screenshots)
    url = arguments.url or f"http://127.0.0.1:{stand_in(answers).server_port}/"
    browser = Browser()
    checks = CHECKS
    if arguments.url:
        checks = BUSY_CHECKS if arguments.busy else STAGE_CHECKS.get(arguments.stage, [])
    try:
        if arguments.site:
            return 1 if run_checks(browser, arguments.site.resolve(), SITE_CHECKS) else 0
        browser.call("POST", "/url", {"url": url})
        browser.resize(WIDE)
        if arguments.url:
            until("an answer", lambda: "Asking" not in browser.text("#verdict, #traffic"))
        failed = run_checks(browser, answers, checks)
        if arguments.url:
            take_pictures(browser, arguments.screenshots)
    finally:
        browser.close()
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
