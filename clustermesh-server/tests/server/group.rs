//! Replicas of one group as real processes on loopback.

use std::net::{SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixListener};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use clustermesh_api::etcd::rpc::maintenance_client::MaintenanceClient;
use clustermesh_api::etcd::rpc::{StatusRequest, StatusResponse};
use clustermesh_client::{Client, ClientConfig};
use clustermesh_process::TlsPaths;

use crate::support::{Pki, binary, client, soon};

/// Number of replicas of a group, unless a test needs another one.
pub const REPLICAS: usize = 3;

/// Ports below the kernel's range for outgoing connections. Such a connection could take a port between its
/// choice and its use.
const PORTS: std::ops::Range<u16> = 20_000..32_000;

/// A free port that no other test has been given, in this process or in another one that still runs.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<Vec<UnixListener>> = Mutex::new(Vec::new());
    let reserve = |port: &u16| {
        let name =
            net::SocketAddr::from_abstract_name(format!("clustermesh-test-port-{port}")).unwrap();
        let reservation = UnixListener::bind_addr(&name).ok()?;
        RESERVED.lock().unwrap().push(reservation);
        TcpListener::bind(("127.0.0.1", *port)).ok()
    };
    PORTS.clone().find(|port| reserve(port).is_some()).unwrap()
}

/// One replica as a process.
pub struct Replica {
    child: Option<Child>,
    /// Its configuration file.
    pub config: PathBuf,
    /// Its certificate files.
    pub tls: TlsPaths,
    /// Its client port.
    pub address: SocketAddr,
    /// Its port for the other replicas.
    pub peer_address: SocketAddr,
}

impl Replica {
    /// Starts the process, or starts it again.
    pub fn start(&mut self) {
        let child = Command::new(binary())
            .args(["--config".as_ref(), self.config.as_os_str()])
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        self.child = Some(child);
    }

    /// kill -9.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Replicas of one cluster on loopback. They are killed when the group is dropped.
pub struct Group {
    pub replicas: Vec<Replica>,
    pub operator: TlsPaths,
    /// Removed when dropped.
    _dir: tempfile::TempDir,
}

impl Group {
    pub fn start(pki: &Pki) -> Self {
        Self::start_with(pki, "")
    }

    /// Starts a group with further sections in each replica's configuration.
    pub fn start_with(pki: &Pki, sections: &str) -> Self {
        Self::start_of(REPLICAS, pki, sections)
    }

    /// Starts a group with this number of replicas.
    pub fn start_of(replicas: usize, pki: &Pki, sections: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let peers: Vec<u16> = (0..replicas).map(|_| free_port()).collect();
        let list: Vec<String> = (0..replicas)
            .zip(&peers)
            .map(|(index, port)| format!("\"r{index}=https://127.0.0.1:{port}\""))
            .collect();
        let mut replicas: Vec<Replica> = (0..replicas)
            .zip(&peers)
            .map(|(index, peer)| {
                let port = free_port();
                // Each has its own files, so that a test can revoke one replica without its knowledge.
                let mut tls = pki.issue_with("server", "c1", &format!("r{index}"), |params| {
 params.serial_number = Some(Self::serial(index).into());
});
                let ca = dir.path().join(format!("r{index}.ca"));
                std::fs::copy(&tls.ca, &ca).unwrap();
                tls.ca = ca;
                let text = format!(
                    "data_dir = \"data{index}\"\nlisten_client = \"127.0.0.1:{port}\"\nlisten_admin = \"127.0.0.1:0\"\nonly_listed_peers = false\n\
                     [replica]\nname = \"r{index}\"\nlisten_peer = \"127.0.0.1:{peer}\"\ninitial_cluster = [{}]\n\
                     [cluster]\nname = \"c1\"\nid = 1\npod_cidr_v4 = \"10.1.0.0/16\"\n[tls]\nca = {:?}\ncert = {:?}\nkey = {:?}\n{sections}",
                    list.join(", "),
                    tls.ca,
                    tls.cert,
                    tls.key
                );
                let config = dir.path().join(format!("r{index}.toml"));
                std::fs::write(&config, text).unwrap();
                Replica {
                    child: None,
                    config,
                    tls,
                    address: SocketAddr::from(([127, 0, 0, 1], port)),
                    peer_address: SocketAddr::from(([127, 0, 0, 1], *peer)),
                }
            })
            .collect();
        replicas.iter_mut().for_each(Replica::start);
        Self {
            replicas,
            operator: pki.issue("operator", "c1", "admin-c1"),
            _dir: dir,
        }
    }

    /// The serial number of a replica's certificate.
    pub fn serial(index: usize) -> u64 {
        u64::try_from(index).unwrap() + 1
    }

    pub fn client(&self, index: usize) -> Client {
        client(self.replicas[index].address, self.operator.clone())
    }

    /// A client that starts with replica `first` and tries the next one when a replica fails.
    pub fn client_of_all(&self, first: usize) -> Client {
        let count = self.replicas.len();
        let endpoints = (0..count)
            .map(|step| {
                let address = self.replicas[(first + step) % count].address;
                format!("https://{address}")
            })
            .collect();
        Client::new(&ClientConfig {
            endpoints,
            tls: Some(self.operator.clone().into()),
            server_name: None,
        })
        .unwrap()
    }

    pub async fn status(&self, index: usize) -> Option<StatusResponse> {
        let channel = self.client(index).channel();
        let asked = MaintenanceClient::new(channel)
            .status(StatusRequest {})
            .await;
        asked.ok().map(tonic::Response::into_inner)
    }

    /// Kills all replicas, and starts only the first one again.
    pub async fn restart_without_quorum(&mut self) {
        self.replicas.iter_mut().for_each(Replica::kill);
        self.replicas[0].start();
        soon("the replica answers", async {
            while self.status(0).await.is_none() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
    }

    /// The leader, once the replicas in `among` agree on it.
    pub async fn leader(&self, among: &[usize]) -> usize {
        soon("a leader", async {
            loop {
                let mut own = Vec::new();
                let mut leaders = Vec::new();
                for index in among {
                    if let Some(status) = self.status(*index).await {
                        own.push((*index, status.header.unwrap().member_id));
                        leaders.push(status.leader);
                    }
                }
                let agreed =
                    leaders.len() == among.len() && leaders.windows(2).all(|w| w[0] == w[1]);
                let leader = own.iter().find(|(_, id)| Some(id) == leaders.first());
                if let (true, Some((leader, _))) = (agreed, leader) {
                    return *leader;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await
    }
}
