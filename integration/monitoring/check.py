#!/usr/bin/env python3
"""Checks the alert rules and the dashboard of deploy/monitoring with Prometheus, on the metrics of running programs.

    check.py JOB=FILE...                     each FILE is a page of `/metrics`; jobs as in deploy/monitoring/prometheus.yaml
    check.py --dashboards 'FILES' [--without PATTERN] JOB=FILE...     other dashboards, as those of Hubble, but for queries of
                                             metrics that match the pattern

Needs Prometheus (`deploy/setup.sh monitoring`). Nothing leaves this machine.
Exit codes: 0 all is well, 1 a check failed, 2 wrong usage or no Prometheus.
"""

import argparse
import glob
import http.server
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parents[2]
RULES = ROOT / "deploy/monitoring"
SOURCES = ["api/process", "clustermesh-server/src", "egress-gw/src", "node/src"]
TOOLS = pathlib.Path(os.environ.get("XDG_CACHE_HOME", pathlib.Path.home() / ".cache")) / "clustermesh/tools"
WAIT_SECONDS_MAX = 60
# Of Prometheus itself, and of any program that it watches.
ALWAYS_THERE = {"up", "ALERTS"}
# A condition may have neither.
OPTIONAL_LABELS = {"object", "nodes"}
# Metrics of a job begin like this; without its page nothing is known of them.
PREFIXES = {"clustermesh-kubernetes": "clustermesh_kubernetes_"}
# Words of the query language that may stand where a metric does.
WORDS = set("and or unless on ignoring by without group_left group_right offset bool".split())


def program(name):
    """A program of Prometheus: the machine's, or the one that setup.sh has unpacked."""
    return shutil.which(name) or shutil.which(name, path=TOOLS / "prometheus/usr/bin")


def words_of_sources():
    """Every quoted word in the files that register metrics, and the fields of `metrics!`."""
    files = (file for folder in SOURCES for file in (ROOT / folder).rglob("*.rs"))
    texts = (file.read_text() for file in files)
    texts = (text for text in texts if "prometheus_client" in text or "metrics! {" in text)
    word = r'(?<=")[a-z][a-z0-9_]*(?=")|\w+(?=: (?:Counter|Family|\w*Gauge|Histogram))'
    return {found for text in texts for found in re.findall(word, text)}


def is_registered(name, words):
    """True if the sources put this name together. Pages lack a metric with labels until it has a value."""
    name = re.sub(r"_(total|bucket|sum|count)$", "", name)
    return name in words or any(
        name[:at] in words and is_registered(name[at + 1:], words) for at, sign in enumerate(name) if sign == "_")


def metrics_of(page):
    """Names that the page has."""
    names = set()
    for name, kind in re.findall(r"^# TYPE (\S+) (\S+)$", page, re.M):
        suffixes = {"counter": ["_total"], "histogram": ["_bucket", "_sum", "_count"]}.get(kind, [""])
        names.update(name + suffix for suffix in suffixes)
    return names


def metrics_in(query):
    """Names of the metrics that a query asks for."""
    bare = re.sub(r'"(?:[^"\\]|\\.)*"', '""', query)
    bare = re.sub(r"\{[^}]*\}", "{}", bare)
    bare = re.sub(r"\[[^]]*\]", "[]", bare)
    bare = re.sub(r"\b(by|without|on|ignoring|group_left|group_right)\s*\([^)]*\)", " ", bare)
    bare = re.sub(r"\boffset\s+\w+", " ", bare)
    found = re.findall(r"(?<![\w.])([a-zA-Z_:][\w:]*)(?!\w)(?!\s*\()", bare)
    return {name for name in found if name not in WORDS}


def queries_of(dashboard):
    """Title and query of each panel, with Grafana's variables filled in."""
    def walk(value, title):
        if isinstance(value, dict):
            title = value.get("title") or title
            if isinstance(value.get("expr"), str):
                yield title, value["expr"]
            for inner in value.values():
                yield from walk(inner, title)
        elif isinstance(value, list):
            for inner in value:
                yield from walk(inner, title)

    for title, query in walk(json.loads(dashboard.read_text()), ""):
        query = re.sub(r"\$__\w+|\$\{__\w+\}", "1m", query)
        # A variable stands for all of its values.
        yield title, re.sub(r'(=~|=)\s*"\$\{?\w+\}?"', '=~".*"', query)


WORDS_OF_SOURCES = words_of_sources()


class Prometheus:
    """Watches the pages, each as the job of its name."""

    def __init__(self, pages, folder):
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                content = pages[self.path.strip("/")].encode()
                self.send_response(200)
                self.send_header("content-type", "text/plain; version=0.0.4")
                self.send_header("content-length", str(len(content)))
                self.end_headers()
                self.wfile.write(content)

            def log_message(self, *_):
                pass

        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        target = [f"127.0.0.1:{server.server_port}"]
        jobs = [{"job_name": job, "metrics_path": f"/{job}", "static_configs": [{"targets": target}]} for job in pages]
        config = {"global": {"scrape_interval": "1s", "evaluation_interval": "1s"}, "scrape_configs": jobs,
                  "rule_files": [str(RULES / "alerts.yaml")]}
        # YAML takes JSON.
        (folder / "prometheus.yaml").write_text(json.dumps(config))
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{free.getsockname()[1]}"
        self.url = f"http://{address}/api/v1/"
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        self.log = folder / "log"
        arguments = ["--config.file", folder / "prometheus.yaml", "--storage.tsdb.path", folder / "data",
                     "--web.listen-address", address]
        with self.log.open("w") as log:
            # It ends with this script, however that ends.
            command = ["setpriv", "--pdeathsig", "TERM", program("prometheus"), *arguments]
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def ask(self, query):
        """The result, or the text of the error."""
        url = self.url + "query?" + urllib.parse.urlencode({"query": query})
        try:
            with self.opener.open(url, timeout=10) as answer:
                return json.load(answer)["data"]["result"]
        except urllib.error.HTTPError as error:
            text = error.read()
            if error.code == 503:
                raise ConnectionError("Prometheus is still starting") from None
            return json.loads(text)["error"]

    def wait(self, jobs):
        """Until each page was read often enough for rates."""
        end = time.monotonic() + WAIT_SECONDS_MAX
        while True:
            try:
                if len(self.ask("count_over_time(up[1m]) > 3 and up == 1")) == jobs:
                    return
            except OSError:
                pass
            if time.monotonic() > end or self.process.poll() is not None:
                raise SystemExit(f"Prometheus does not read the pages:\n{self.log.read_text()[-3000:]}")
            time.sleep(0.2)

    def close(self):
        self.process.terminate()
        self.process.wait()


def rules():
    """Name and query of each rule, as promtool and Prometheus have read them."""
    text = (RULES / "alerts.yaml").read_text()
    found = re.findall(r"- (?:alert|record): ([\w:]+)\n(?:\s+#.*\n)*\s+expr: (?:\|\n((?:\s{10,}.*\n)+)|(.*)\n)", text)
    assert len(found) == text.count("- alert: ") + text.count("- record: "), "a rule has another form than this script reads"
    return [(name, several or one) for name, several, one in found]


def faults_of_rules():
    """Released alerts that are gone, and codes that the catalogue lacks."""
    released = pathlib.Path(__file__).with_name("released-alerts.txt").read_text().split()
    for name in set(released) - {name for name, _ in rules()}:
        yield f"the released alert {name} is gone"
    known = re.findall(r"^### (.+)", (ROOT / "docs/reference/conditions.md").read_text(), re.M)
    named = "|".join(re.findall(r'code(?:=~?"|: )([\w|-]+)', (RULES / "alerts.yaml").read_text()))
    for code in set(named.split("|")) - set(known):
        yield f"the rules name {code}, which is no condition"


def check(prometheus, known, query):
    """What is wrong with a query (`None` if nothing is), and whether it has found something."""
    missing = {name for name in metrics_in(query) - known - ALWAYS_THERE if not is_registered(name, WORDS_OF_SOURCES)}
    if missing:
        return f"no program has {', '.join(sorted(missing))}", False
    answer = prometheus.ask(query)
    if isinstance(answer, str):
        return answer, False
    # Of the outermost aggregation.
    wanted = re.findall(r"^\s*(?:topk\(\d+,\s*)?\w+ by \(([^)]*)\)", query)
    labels = {label.strip() for label in wanted[0].split(",")} - {"le"} if wanted else set()
    labels -= OPTIONAL_LABELS
    if answer and not labels <= set().union(*(one["metric"] for one in answer)):
        return f"no value has all of the labels {', '.join(sorted(labels))}", False
    return None, bool(answer)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dashboards", metavar="'FILES'")
    parser.add_argument("--without", metavar="PATTERN", default="$.")
    parser.add_argument("pages", metavar="JOB=FILE", nargs="+")
    arguments = parser.parse_args()
    if not program("promtool"):
        print("Prometheus not found: run deploy/setup.sh monitoring", file=sys.stderr)
        return 2
    pages = {job: pathlib.Path(file).read_text() for job, file in (page.split("=", 1) for page in arguments.pages)}
    for checked in [] if arguments.dashboards else [["check", "rules", RULES / "alerts.yaml"], ["test", "rules", *RULES.glob("*.test.yaml")]]:
        done = subprocess.run([program("promtool"), *checked], capture_output=True, text=True)
        if done.returncode:
            print(done.stdout + done.stderr)
            return 1
    if faults := sorted(faults_of_rules()):
        print("\n".join(faults))
        return 1
    known = set().union(*map(metrics_of, pages.values()), (name for name, _ in rules() if ":" in name))
    absent = "|".join([arguments.without, *(prefix for job, prefix in PREFIXES.items() if job not in pages)])
    failed = filled = count = skipped = 0
    with tempfile.TemporaryDirectory() as folder:
        prometheus = Prometheus(pages, pathlib.Path(folder))
        try:
            prometheus.wait(len(pages))
            if arguments.dashboards:
                asked = [query for file in sorted(glob.glob(arguments.dashboards)) for query in queries_of(pathlib.Path(file))]
            else:
                asked = [*rules(), *queries_of(RULES / "dashboard.json")]
            for title, query in asked:
                if any(re.match(absent, name) for name in metrics_in(query)):
                    skipped += 1
                    continue
                count += 1
                fault, has_found = check(prometheus, known, query)
                failed += fault is not None
                filled += has_found
                if fault:
                    print(f"FAILED  {title}: {fault}\n        {query.strip()}")
        finally:
            prometheus.close()
    print(f"{count} queries, {filled} with values, {failed} failed, {skipped} left out")
    return 1 if failed or not filled else 0


if __name__ == "__main__":
    sys.exit(main())
