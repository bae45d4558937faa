"""Deploys the applications. Each serves its clients in cluster a from node b2 first, then from b1, and last from a1.

The mesh has its default settings. A comment names each timeout of an application that differs from its default.
"""

from pathlib import Path

from lab import Lab, Pod, require, until

CLIENTS = str(Path(__file__).resolve().with_name("clients.py"))
B_FIRST = {"order": ["b", "a"]}
# So many right answers in a row show that an application works. A pool has four connections.
STREAK = 6
# PostgreSQL and PgBouncer refuse to run as root. Shared memory ends with the IPC namespace.
UNPRIVILEGED = "unshare --ipc --map-user=65534 --map-group=65534"


class Client:
    def __init__(self, lab: Lab, name: str, *arguments: str) -> None:
        self.name, pod = name, Pod(lab, f"{name}-client", "a2")
        pod.write("calls", "")
        pod.start("python3", CLIENTS, *arguments)
        self.file = pod.folder / "calls"

    def calls(self) -> list[tuple[float, str]]:
        lines = (line.split(" ", 1) for line in self.file.read_text().split("\n")[:-1])
        return [(float(time), outcome) for time, outcome in lines]

    def served_since(self, node: str, after: float = 0) -> float:
        """The time since which `node` has answered every call."""
        calls, streak = self.calls(), []
        for time, outcome in reversed(calls):
            if outcome != node or time < after:
                break
            streak.append(time)
        require(len(streak) >= STREAK, f"{node} does not serve {self.name}: {calls[-3:]}")
        return streak[-1]

    def until_served(self, node: str) -> "Client":
        until(lambda: self.served_since(node))
        return self


class Application:
    clients: list[Client]

    def prepare_second_failover(self) -> None:
        """Waits until a1 can take over from b1."""


class Grpc(Application):
    def __init__(self, lab: Lab) -> None:
        host = lab.service("grpc", 50051, clusters=B_FIRST)
        for node in "b2", "b1", "a1":
            Pod(lab, "grpc", node).start("python3", CLIENTS, "serve_grpc")
            if node == "b2":
                self.clients = [Client(lab, "grpc", "channel", host).until_served(node)]


class Nginx(Application):
    def __init__(self, lab: Lab) -> None:
        host, proxy = lab.service("web", 8080, clusters=B_FIRST), Pod(lab, "nginx", "a2")
        proxy.resolve(host)
        forward = 'proxy_pass http://web; proxy_http_version 1.1; proxy_set_header Connection "";'
        # By default, nginx shuns each of a dual-stack Service's addresses for ten seconds after a reset.
        self.start(proxy, forward, f"upstream web {{ server {host}:8080 max_fails=0; keepalive 4; keepalive_requests 9999; }}")
        for node in "b2", "b1", "a1":
            self.start(Pod(lab, "web", node), f"return 200 {node};")
            if node == "b2":
                self.clients = [Client(lab, "nginx", "web", lab.service("nginx", 8080)).until_served(node)]

    @staticmethod
    def start(pod: Pod, location: str, upstream: str = "") -> None:
        paths = " ".join(f"{kind}_temp_path tmp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        pod.write("nginx.conf", f"""daemon off; master_process off; pid pid; error_log stderr; events {{}}
            http {{ access_log off; keepalive_requests 9999; {paths} {upstream}
                server {{ listen 8080; listen [::]:8080; location / {{ {location} }} }} }}""")
        pod.start("nginx -e stderr -p . -c nginx.conf")


class NatsCluster(Application):
    def __init__(self, lab: Lab) -> None:
        lab.pod_names("nats", 6222)
        host = lab.service("bus", 4222, clusters=B_FIRST)
        seed = Pod(lab, "nats", "a2")
        self.start(lab, seed, seed)
        pods = {}
        for node in "b2", "b1", "a1":
            pods[node] = Pod(lab, "nats", node, "bus")
            self.start(lab, pods[node], seed)
            if node == "b2":
                self.clients = [Client(lab, "nats", "nats", seed.host, host).until_served(node)]
        # These two know each other only through the seed in the other cluster.
        Client(lab, "gossip", "nats", pods["b1"].host, pods["b2"].host).until_served("b2")

    @staticmethod
    def start(lab: Lab, pod: Pod, seed: Pod) -> None:
        advertise = f"--cluster_advertise {pod.host}:6222" if lab.by_names else ""
        cluster = f"--cluster_name lab --cluster nats://0.0.0.0:6222 --routes nats://{seed.host}:6222 --connect_retries 60"
        pod.start(f"nats-server --name {pod.name[-2:]} {cluster} {advertise}")


def start_redis(pod: Pod, settings: str) -> None:
    pod.write("redis.conf", f'protected-mode no\nsave ""\nrepl-diskless-sync-delay 0\n{settings}')
    pod.start("redis-server redis.conf")
    pod.until_says("PONG", "redis-cli ping")


class Sentinel(Application):
    def __init__(self, lab: Lab) -> None:
        lab.pod_names("redis", 6379)
        lab.pod_names("sentinel", 26379)
        primary, self.second, last = (Pod(lab, "redis", node) for node in ("b2", "b1", "a1"))
        for priority, pod in enumerate([primary, self.second, last], 1):
            announce = f"replica-announce-ip {pod.host}" if lab.by_names else ""
            follow = "" if pod is primary else f"replicaof {primary.host} 6379"
            start_redis(pod, f"replica-priority {priority}\n{announce}\n{follow}")
        primary.until_says("connected_slaves:2", "redis-cli info replication")
        self.sentinels = [Pod(lab, "sentinel", node) for node in ("a1", "a2", "b1")]
        for pod in self.sentinels:
            names = f"sentinel resolve-hostnames yes\nsentinel announce-hostnames yes\nsentinel announce-ip {pod.host}"
            # By default, Sentinel itself waits 30 seconds, and six minutes after a split vote.
            pod.write("sentinel.conf", f"""{names if lab.by_names else ""}
                sentinel monitor main {primary.host} 6379 2
                sentinel down-after-milliseconds main 3000
                sentinel failover-timeout main 3000""")
            pod.resolve(primary.host)
            pod.start("redis-server sentinel.conf --sentinel")
        for pod in self.sentinels:
            pod.until_says("slaves=2,sentinels=3", "redis-cli -p 26379 info sentinel")
        self.clients = [Client(lab, "sentinel", "sentinel", *(pod.host for pod in self.sentinels))]

    def prepare_second_failover(self) -> None:
        self.second.until_says("state=online", "redis-cli info replication")
        for pod in self.sentinels:
            pod.until_says(f"status=ok,address={self.second.host}:", "redis-cli -p 26379 info sentinel")


class RedisCluster(Application):
    def __init__(self, lab: Lab) -> None:
        lab.pod_names("shard", 6379)
        primary, self.second, self.last = (Pod(lab, "shard", node) for node in ("b2", "b1", "a1"))
        # A majority of the primaries must survive.
        voters = [Pod(lab, "shard", "a2", suffix=suffix) for suffix in "xy"]
        pods = [primary, self.second, self.last, *voters]
        for pod in pods:
            # `cluster-announce-hostname` is only for clients.
            announce = f"cluster-announce-ip {pod.host}" if lab.by_names else ""
            # By default, Redis itself waits 15 seconds.
            start_redis(pod, f"cluster-enabled yes\ncluster-allow-replica-migration no\ncluster-node-timeout 5000\n{announce}")
        for pod, slots in zip([*voters, primary], ["0 4999", "5000 9999", "10000 16383"]):
            pod.until_says("OK", f"redis-cli cluster addslotsrange {slots}")
        for place, pod in enumerate(pods):
            for other in pods[:place] if lab.by_names else voters[:1]:
                pod.until_says("OK", f"redis-cli cluster meet {pod.resolve(other.host)} 6379")
        self.last.run("redis-cli config set cluster-replica-no-failover yes")
        for pod in self.second, self.last:
            pod.until_says("OK", "redis-cli cluster replicate", primary.run("redis-cli cluster myid"))
            pod.until_says("master_link_status:up", "redis-cli info replication")
        for pod in pods:
            pod.until_says("cluster_known_nodes:5", "redis-cli cluster info")
        self.clients = [Client(lab, "redis-cluster", "redis_cluster", voters[0].host)]

    def prepare_second_failover(self) -> None:
        self.second.until_says("state=online", "redis-cli info replication")
        self.last.run("redis-cli config set cluster-replica-no-failover no")


class Postgres(Application):
    """Reads fail over by themselves. Writes go to the active cluster: first to a1, and to b1 after a switchover."""

    QUERY = "psql -h 127.0.0.1 -U postgres -Atc"

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        lab.pod_names("pg", 5432)
        reads = lab.service("db-read", 5432, clusters=B_FIRST)
        headless = lab.service("db-pods", 5432, clusters=B_FIRST, clusterIP="None", selector={"pg": "member"})
        writes = lab.service("db", 5432, clusters={"active": "a", "passive": ["b"]})
        first = Pod(lab, "pg", "a1", "db", "db-read")
        first.run(f"{UNPRIVILEGED} initdb --no-sync -E UTF8 -U postgres data")
        # With distinct CIDRs, the server must see the pods' real addresses.
        sources = ["all"] if lab.by_names else ["10.0.0.0/8", "fd0c::/16", "127.0.0.1/32"]
        first.write("data/pg_hba.conf", "\n".join(f"host all,replication all {source} trust" for source in sources))
        self.start(first)
        first.run(self.QUERY, "create table orders (node text)")
        self.copy(first, Pod(lab, "pg", "b2", "db-read"))
        bouncer, node = Pod(lab, "pgbouncer", "a2"), "current_setting('cluster_name')"
        bouncer.until_says("b2", f"psql -h {reads} -U postgres -Atc", f"select {node}")
        # By default, PgBouncer pauses for 15 seconds after a refused connection.
        bouncer.write("pgbouncer.ini", f"""[databases]
            reads = host={reads} dbname=postgres user=postgres
            writes = host={writes} dbname=postgres user=postgres
            [pgbouncer]
            listen_addr = *
            listen_port = 5432
            unix_socket_dir =
            auth_type = any
            pool_mode = transaction
            server_login_retry = 1""")
        bouncer.start(f"{UNPRIVILEGED} pgbouncer pgbouncer.ini")
        host = lab.service("pgbouncer", 5432)
        self.writer = Client(lab, "pgbouncer-writes", "pool", host, "writes", f"insert into orders values ({node}) returning node")
        self.clients = [
            Client(lab, "psycopg-reads", "pool", reads, "postgres", f"select {node}").until_served("b2"),
            Client(lab, "psycopg-headless", "pool", headless, "postgres", f"select {node}").until_served("b2"),
            Client(lab, "pgbouncer-reads", "pool", host, "reads", f"select {node}").until_served("b2"),
        ]
        self.servers = {"a": first, "b": Pod(lab, "pg", "b1", "db", "db-read")}
        self.copy(first, self.servers["b"])

    def start(self, pod: Pod, primary: Pod | None = None) -> None:
        settings = f"""listen_addresses = '*'
            cluster_name = '{pod.name[-2:]}'
            unix_socket_directories = ''
            dynamic_shared_memory_type = mmap
            wal_keep_size = 128MB
            fsync = off"""
        if primary:
            pod.write("data/standby.signal", "")
            settings += f"\nprimary_conninfo = 'host={primary.host} user=postgres'"
        pod.write("data/postgresql.conf", settings)
        pod.start(f"{UNPRIVILEGED} postgres -D data")
        pod.until_says("1", self.QUERY, "select 1")
        if primary:
            pod.until_says("streaming", self.QUERY, "select status from pg_stat_wal_receiver")

    def copy(self, primary: Pod, standby: Pod) -> None:
        until(lambda: standby.run(f"pg_basebackup -h {primary.host} -U postgres -D data --no-sync -c fast -X fetch -Z server-lz4"))
        self.start(standby, primary)

    def activate(self, cluster: str) -> None:
        self.servers[cluster].run(f"{UNPRIVILEGED} pg_ctl promote -D data")
        self.lab.cli(cluster, f"service activate shop/db {cluster}")

    def switch_over(self) -> None:
        """The steps of docs/guides/active-passive.md."""
        old, new = self.servers.values()
        old.run(f"{UNPRIVILEGED} pg_ctl stop -D data -m fast")
        self.activate("b")
        confirmed = sum(outcome == "a1" for _, outcome in self.writer.calls())
        stored = int(new.run(self.QUERY, "select count(*) from orders where node = 'a1'"))
        require(stored >= confirmed > 0, f"the new primary has {stored} of {confirmed} confirmed rows")
        self.start(old, new)
