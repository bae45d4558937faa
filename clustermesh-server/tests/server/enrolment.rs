//! Checks that machines get certificates with tokens, and no other access.

use std::collections::BTreeMap;
use std::future::ready;
use std::path::Path;
use std::time::{Duration, SystemTime};

use clustermesh_ca::{Authority, Certificate, Pair};
use clustermesh_client::enrolment::{EnrolError, Enrolling, Servers, enrol, keep_renewed, renew};
use clustermesh_client::{Client, ClientConfig, JoinToken, probe_servers};
use clustermesh_decisions::enrolment::MachineRecord;
use clustermesh_process::tls::strangers::stranger_config;
use clustermesh_process::{KnownAuthority, ServerTls, TlsPaths};
use clustermesh_rpc::v1::enrol_request::Proof;
use clustermesh_rpc::v1::machines_client::MachinesClient;
use clustermesh_rpc::v1::session_request::Message as Asked;
use clustermesh_rpc::v1::session_response::Message as Answer;
use clustermesh_rpc::v1::{
    CreateTokenRequest, CreateTokenResponse, Heartbeat, Hello, ListMachinesRequest, machine,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tonic::Code;

use crate::group::{Group, free_port};
use crate::support::{Cluster, Pki, put, shake_hands, soon};

async fn cluster(pki: &Pki, id: u32) -> Cluster {
    cluster_with(pki, id, "").await
}

pub async fn cluster_with(pki: &Pki, id: u32, settings: &str) -> Cluster {
    let dir = pki.dir.path().display();
    std::fs::write(pki.dir.path().join("program"), "#!/bin/true\n").unwrap();
    let extra = format!(
        "listen_enrolment = \"127.0.0.1:0\"\n[enrolment]\nca_cert = \"{dir}/ca.crt\"\nca_key = \"{dir}/ca.key\"\n\
         program = \"{dir}/program\"\n{settings}"
    );
    Cluster::start_with(pki, id, &[], extra.leak()).await
}

pub async fn token(operator: &Client, uses: u32) -> CreateTokenResponse {
    let request = CreateTokenRequest {
        labels: BTreeMap::from([("app".to_owned(), "db".to_owned())]),
        uses,
        ..CreateTokenRequest::default()
    };
    operator.create_token(request).await.unwrap()
}

pub fn asking(made: &CreateTokenResponse, node: &str) -> Enrolling {
    let token: JoinToken = made.token.parse().unwrap();
    Enrolling {
        url: made.url.clone(),
        authority: KnownAuthority::Sha256(token.authority_sha256),
        node: node.to_owned(),
        proof: Proof::Token(made.token.clone()),
    }
}

/// Files in which a machine keeps its certificate.
pub fn files(folder: &tempfile::TempDir, node: &str) -> TlsPaths {
    let path = |end: &str| folder.path().join(format!("{node}.{end}"));
    TlsPaths {
        ca: path("ca"),
        cert: path("crt"),
        key: path("key"),
    }
}

fn client_config(cluster: &Cluster, files: &TlsPaths) -> ClientConfig {
    ClientConfig {
        endpoints: vec![format!("https://{}", cluster.address())],
        tls: Some(files.clone().into()),
        server_name: None,
    }
}

fn spawn_renewals(
    cluster: &Cluster,
    files: TlsPaths,
    enrolment_urls: Vec<String>,
) -> JoinHandle<()> {
    let servers = Servers {
        client: client_config(cluster, &files),
        enrolment_urls,
    };
    tokio::spawn(async move { keep_renewed("db-1", &files, || ready(servers.clone())).await })
}

pub fn code(error: &EnrolError) -> Option<Code> {
    match error {
        EnrolError::Call(error) => error.code(),
        _ => None,
    }
}

/// The Hello of a machine that the server sees under another address than the machine's own.
fn greeting(node: &str, instance: &str) -> Hello {
    Hello {
        node: node.to_owned(),
        instance_id: instance.to_owned(),
        underlay_addresses: vec!["240.0.2.9".to_owned()],
        device_address: "192.0.2.9".to_owned(),
        ..Hello::default()
    }
}

/// The first answer to a Hello as `node`.
async fn hello(client: &Client, node: &str) -> Option<Answer> {
    first_answer(client, greeting(node, "test")).await
}

async fn first_answer(client: &Client, hello: Hello) -> Option<Answer> {
    let mut session = client.node_session(hello).await.unwrap();
    let first = soon("an answer", session.responses.next()).await.unwrap();
    first.and_then(|response| response.message)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_without_a_quorum_renews_members_and_no_revoked_machine() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let mut group = Group::start(&pki);
    group.leader(&[0, 1, 2]).await;
    let (first, dir, port) = (
        &mut group.replicas[0],
        pki.dir.path().display(),
        free_port(),
    );
    first.kill();
    let text = std::fs::read_to_string(&first.config).unwrap();
    let text = format!(
        "listen_enrolment = '127.0.0.1:{port}'\n{text}[enrolment]\nca_cert = '{dir}/ca.crt'\nca_key = '{dir}/ca.key'"
    );
    std::fs::write(&first.config, text).unwrap();
    first.start();
    group.leader(&[0, 1, 2]).await;
    let operator = group.client(0);
    let made = token(&operator, 2).await;
    for node in ["member", "revoked"] {
        enrol(&asking(&made, node), &files(&folder, node))
            .await
            .unwrap();
    }
    operator.revoke_machine("revoked".into()).await.unwrap();
    // The log's next record makes the commit of the revocation durable.
    token(&operator, 1).await;
    group.restart_without_quorum().await;
    for (node, is_member) in [("member", true), ("revoked", false)] {
        let own = files(&folder, node);
        let client = crate::support::client(group.replicas[0].address, own.clone());
        assert_eq!(renew(&client, &own).await.is_ok(), is_member);
        let returning = Enrolling {
            proof: Proof::KnownKey(true),
            ..asking(&made, node)
        };
        assert_eq!(enrol(&returning, &own).await.is_ok(), is_member);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_gives_one_machine_a_certificate_for_its_own_name() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster(&pki, 1).await;
    let operator = cluster.operator(&pki);
    let made = token(&operator, 1).await;
    assert!(!made.program_sha256.is_empty());

    let db = files(&folder, "db-1");
    let answer = enrol(&asking(&made, "db-1"), &db).await.unwrap();
    assert_eq!(
        (answer.node.as_str(), answer.cluster.as_str()),
        ("db-1", "c1")
    );
    // The server is configured with port 0, so only the host is known here.
    assert!(answer.servers[0].starts_with("https://127.0.0.1:"));
    let machines = operator.machines().await.unwrap();
    assert_eq!(machines[0].state(), machine::State::Joining);

    let client = cluster.client(db.clone());
    assert!(matches!(
        hello(&client, "db-1").await,
        Some(Answer::Welcome(_))
    ));
    assert!(matches!(
        hello(&client, "db-2").await,
        Some(Answer::Refused(_))
    ));
    // An address that the server does not see draws nobody's traffic.
    let foreign = Hello {
        underlay_addresses: vec!["192.0.2.9".to_owned()],
        ..greeting("db-1", "test")
    };
    let Some(Answer::Refused(refused)) = first_answer(&client, foreign).await else {
        panic!("not refused")
    };
    assert!(refused.message.contains("127.0.0.1"), "{refused:?}");
    // It reads the mesh's records, and no operator's business.
    assert!(client.tokens().await.unwrap_err().is_denied());
    let secrets = client.get("clustermesh.io/alloc/enrolment/tokens/x");
    assert!(secrets.await.unwrap_err().is_denied());

    let machines = operator.machines().await.unwrap();
    assert_eq!(machines[0].labels["app"], "db");
    assert_eq!(machines[0].addresses.len(), 2);
    renew(&client, &db).await.unwrap();

    let second = enrol(&asking(&made, "db-2"), &files(&folder, "db-2")).await;
    let error = second.unwrap_err();
    assert_eq!(code(&error), Some(Code::PermissionDenied));
    assert!(error.to_string().contains("its limit"), "{error}");

    // The open stream ends, and the machine cannot open another one.
    let mut stream = client.agent_watch(0, 0).await.unwrap();
    let error = operator.revoke_token("gone".to_owned()).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::NotFound), "{error}");
    operator.revoke_machine("db-1".to_owned()).await.unwrap();
    let cut_off = async { while stream.next().await.is_ok_and(|next| next.is_some()) {} };
    soon("the end of the stream", cut_off).await;
    assert!(renew(&client, &db).await.is_err());
    assert!(client.agent_watch(0, 0).await.is_err());
    assert_eq!(
        operator.machines().await.unwrap()[0].state(),
        machine::State::Revoked
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_are_listed_in_pages_and_for_earlier_clients_at_once() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster(&pki, 1).await;
    let operator = cluster.operator(&pki);
    let made = token(&operator, 3).await;
    for name in ["db", "db-1", "db-2"] {
        let own = files(&folder, name);
        enrol(&asking(&made, name), &own).await.unwrap();
    }
    let mut api = MachinesClient::new(operator.channel());
    for (page_size, token, names, next) in [
        (0, "", &["db", "db-1", "db-2"][..], ""),
        (1, "", &["db"][..], "db"),
        (2, "db", &["db-1", "db-2"][..], ""),
    ] {
        let request = ListMachinesRequest {
            page_size,
            page_token: token.to_owned(),
        };
        let page = api.list_machines(request).await.unwrap().into_inner();
        let listed = Vec::from_iter(page.machines.iter().map(|machine| machine.name.as_str()));
        assert_eq!((&listed[..], page.next_page_token.as_str()), (names, next));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_was_a_machine_becomes_a_node_under_its_name() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster(&pki, 1).await;
    let operator = cluster.operator(&pki);
    let own = files(&folder, "w3");
    let made = token(&operator, 1).await;
    enrol(&asking(&made, "w3"), &own).await.unwrap();
    let (machine, node) = (cluster.client(own), cluster.node(&pki, "w3"));
    let mut session = machine.node_session(greeting("w3", "vm")).await.unwrap();
    soon("an answer", session.responses.next()).await.unwrap();
    let error = node.agent_watch(0, 0).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("vm revoke w3"), "{error}");

    // The node's Hello revokes the machine, which keeps its side of the session open and goes on sending.
    soon("the node's session", async {
        while !matches!(hello(&node, "w3").await, Some(Answer::Welcome(_))) {
            let _ = session
                .sender
                .send(Asked::Heartbeat(Heartbeat::default()))
                .await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    let error = machine.agent_watch(0, 0).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("was revoked"), "{error}");
    assert_eq!(operator.machines().await.unwrap()[0].addresses, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_whose_block_a_node_takes_loses_its_session_and_gets_another_block() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster(&pki, 1).await;
    let own = files(&folder, "db");
    let made = token(&cluster.operator(&pki), 1).await;
    enrol(&asking(&made, "db"), &own).await.unwrap();
    let block = |answer: Option<Answer>| match answer {
        Some(Answer::Welcome(welcome)) => welcome.pod_cidr_v4,
        other => panic!("{other:?}"),
    };
    let machine = cluster.client(own);
    let mut session = machine.node_session(greeting("db", "test")).await.unwrap();
    let first = soon("an answer", session.responses.next()).await.unwrap();
    let of_machine = block(first.unwrap().message);
    let taken = of_machine.replace(".252/30", ".0/24");
    let chained = Hello {
        underlay_addresses: vec!["192.0.2.1".to_owned()],
        pod_cidrs_held: vec![taken.clone()],
        chained: true,
        ..greeting("n1", "test")
    };
    assert_eq!(
        block(first_answer(&cluster.node(&pki, "n1"), chained).await),
        taken
    );

    let beat = Asked::Heartbeat(Heartbeat::default());
    session.sender.send(beat).await.unwrap();
    let error = crate::agents::next_answer(&mut session).await.unwrap_err();
    assert!(error.to_string().contains("a node has taken"), "{error}");
    assert_ne!(block(hello(&machine, "db").await), of_machine);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_a_busy_server_turns_away_asks_again() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster(&pki, 1).await;
    let made = token(&cluster.operator(&pki), 1).await;
    let server = cluster.server().enrolment_address().unwrap();
    // Ends the first connection, and passes on the second one.
    let door = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", door.local_addr().unwrap());
    let passes = tokio::spawn(async move {
        drop(door.accept().await.unwrap());
        let (mut near, _) = door.accept().await.unwrap();
        let mut far = TcpStream::connect(server).await.unwrap();
        // The end of the connection does not matter.
        let _ = copy_bidirectional(&mut near, &mut far).await;
    });
    let asks = Enrolling {
        url,
        ..asking(&made, "db-1")
    };
    enrol(&asks, &files(&folder, "db-1")).await.unwrap();
    passes.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_outlives_its_first_certificate() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster_with(&pki, 1, "certificate_life_seconds = 15\n").await;
    let made = token(&cluster.operator(&pki), 1).await;
    let db = files(&folder, "db-1");
    let first = enrol(&asking(&made, "db-1"), &db).await.unwrap();
    let renewals = spawn_renewals(&cluster, db.clone(), Vec::new());
    let ends = Duration::from_millis(u64::try_from(first.expires_unix_ms).unwrap());
    let ends = SystemTime::UNIX_EPOCH + ends + Duration::from_secs(1);
    tokio::time::sleep(ends.duration_since(SystemTime::now()).unwrap()).await;

    let old = files(&folder, "old");
    std::fs::write(&old.cert, &first.certificate).unwrap();
    std::fs::copy(&db.ca, &old.ca).unwrap();
    std::fs::copy(&db.key, &old.key).unwrap();
    assert!(renew(&cluster.client(old.clone()), &old).await.is_err());
    let answer = hello(&cluster.client(db), "db-1").await;
    assert!(matches!(answer, Some(Answer::Welcome(_))), "{answer:?}");
    renewals.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_was_off_comes_back_by_its_key_and_a_revoked_one_does_not() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster_with(&pki, 1, "certificate_life_seconds = 15\n").await;
    let operator = cluster.operator(&pki);
    let made = token(&operator, 2).await;
    let (db, gone) = (files(&folder, "db-1"), files(&folder, "db-2"));
    let first = enrol(&asking(&made, "db-1"), &db).await.unwrap();
    assert_eq!(first.url, made.url);
    enrol(&asking(&made, "db-2"), &gone).await.unwrap();
    operator.revoke_machine("db-2".to_owned()).await.unwrap();
    let lasts = first.expires_unix_ms - first.now_unix_ms + 1_000;
    tokio::time::sleep(Duration::from_millis(lasts.try_into().unwrap())).await;
    assert!(renew(&cluster.client(db.clone()), &db).await.is_err());

    // The first key is unknown to the server, and the second one is revoked.
    for (node, files) in [("db-1", files(&folder, "other")), ("db-2", gone)] {
        let asks = Enrolling {
            proof: Proof::KnownKey(true),
            ..asking(&made, node)
        };
        let error = enrol(&asks, &files).await.unwrap_err();
        assert_eq!(code(&error), Some(Code::PermissionDenied), "{error}");
    }

    let renewals = spawn_renewals(&cluster, db.clone(), vec![first.url]);
    let client = cluster.client(db);
    let is_back = async {
        while client.agent_watch(0, 0).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    soon("the machine's return", is_back).await;
    renewals.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_probe_accepts_only_a_server_of_the_own_cluster() {
    let (pki, foreign) = (Pki::new(), Pki::new());
    let own = cluster(&pki, 1).await;
    let config = client_config(&own, &pki.issue("node", &own.name, "n1"));
    for (index, (ca, role, cluster, is_accepted)) in [
        (&pki, "server", own.name.as_str(), true),
        (&pki, "node", &own.name, false),
        (&pki, "server", "other", false),
        (&foreign, "server", &own.name, false),
    ]
    .into_iter()
    .enumerate()
    {
        let tls = ServerTls::load(ca.issue(role, cluster, &format!("host-{index}"))).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let urls = [
            format!("https://{}", listener.local_addr().unwrap()),
            "malformed".to_owned(),
        ];
        let serve = async { tls.accept(listener.accept().await.unwrap().0).await };
        let (found, _) = tokio::join!(probe_servers(&config, &own.name, &urls), serve);
        assert_eq!(found.unwrap(), urls[..usize::from(is_accepted)], "{index}");
    }
}

/// Copies a data folder whose server has stopped.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_an_older_store_does_not_know_has_no_access_until_it_joins_again() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let mut cluster = cluster(&pki, 1).await;
    let (early, late) = (files(&folder, "db-1"), files(&folder, "db-2"));
    let made = token(&cluster.operator(&pki), 1).await;
    enrol(&asking(&made, "db-1"), &early).await.unwrap();
    cluster.stop().await;
    let data = cluster.dir.path().join("data");
    let backup = folder.path().join("backup");
    copy(&data, &backup);

    cluster.restart(&pki).await;
    let made = token(&cluster.operator(&pki), 1).await;
    enrol(&asking(&made, "db-2"), &late).await.unwrap();
    assert!(cluster.client(late.clone()).agent_watch(0, 0).await.is_ok());
    cluster.stop().await;
    std::fs::remove_dir_all(&data).unwrap();
    copy(&backup, &data);

    cluster.restart(&pki).await;
    assert!(cluster.client(early).agent_watch(0, 0).await.is_ok());
    // Certificates that the operator has issued need no record.
    assert!(cluster.node(&pki, "w1").agent_watch(0, 0).await.is_ok());
    let refused = cluster.client(late.clone()).agent_watch(0, 0).await;
    let error = refused.map(drop).unwrap_err();
    assert!(error.is_denied(), "{error}");
    assert!(error.to_string().contains("vm token create"), "{error}");
    let made = token(&cluster.operator(&pki), 1).await;
    enrol(&asking(&made, "db-2"), &late).await.unwrap();
    assert!(cluster.client(late).agent_watch(0, 0).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_leaves_does_not_take_another_ones_name_with_it() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster(&pki, 1).await;
    let operator = cluster.operator(&pki);
    let made = token(&operator, 1).await;
    let db = files(&folder, "db-1");
    enrol(&asking(&made, "db-1"), &db).await.unwrap();
    let (client, copy) = (cluster.client(db.clone()), cluster.client(db));
    let greeting = greeting("db-1", "original");
    let mut session = client.node_session(greeting).await.unwrap();
    soon("an answer", session.responses.next()).await.unwrap();
    let leave = async |instance: &str| {
        let left = copy.revoke_own("db-1".to_owned(), instance.to_owned());
        left.await.unwrap()
    };
    assert!(!leave("").await && !leave("copy").await);
    drop(session);
    assert!(!leave("copy").await);
    // An agent of before says nothing of itself.
    let leaves = async {
        while !leave("").await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    soon("the end of the session", leaves).await;
    let state = operator.machines().await.unwrap()[0].state();
    assert_eq!(state, machine::State::Revoked);
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_and_guessed_tokens_are_refused_and_guessers_wait() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let (one, two) = (cluster(&pki, 1).await, cluster(&pki, 2).await);
    let at_one = token(&one.operator(&pki), 1).await;
    let at_two = token(&two.operator(&pki), 1).await;
    let db = files(&folder, "db-1");

    let mut asked = asking(&at_two, "db-1");
    asked.url.clone_from(&at_one.url);
    let error = enrol(&asked, &db).await.unwrap_err();
    assert!(error.to_string().contains("of cluster c2"), "{error}");

    // The client does not send its token to a server of another certificate authority.
    asked = asking(&at_one, "db-1");
    asked.authority = KnownAuthority::Sha256([0; 32]);
    let error = enrol(&asked, &db).await.unwrap_err();
    assert_eq!(code(&error), None, "{error}");

    let mut guess: JoinToken = at_one.token.parse().unwrap();
    guess.secret = "guessed".to_owned();
    asked = asking(&at_one, "db-1");
    let right = asked.proof.clone();
    let guesses = [Proof::Token(guess.to_string()), Proof::KnownKey(true)];
    // The foreign one counts, too.
    for guess in guesses.iter().cycle().take(9) {
        asked.proof = guess.clone();
        let error = enrol(&asked, &db).await.unwrap_err();
        assert_eq!(code(&error), Some(Code::PermissionDenied), "{error}");
    }
    asked.proof = right;
    let error = enrol(&asked, &db).await.unwrap_err();
    assert_eq!(code(&error), Some(Code::ResourceExhausted), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_program_there_is_no_token_for_a_line_that_fetches_it() {
    let pki = Pki::new();
    let dir = pki.dir.path().display();
    let extra = format!(
        "listen_enrolment = \"127.0.0.1:0\"\n[enrolment]\nca_cert = \"{dir}/ca.crt\"\nca_key = \"{dir}/ca.key\"\n"
    );
    let cluster = Cluster::start_with(&pki, 1, &[], extra.leak()).await;
    let operator = cluster.operator(&pki);
    let wanted = CreateTokenRequest {
        with_program: true,
        ..CreateTokenRequest::default()
    };
    let error = operator.create_token(wanted).await.unwrap_err();
    assert!(error.to_string().contains("enrolment.program"), "{error}");
    assert!(operator.tokens().await.unwrap().is_empty());
    // A machine that joins by hand does not need the program.
    assert!(token(&operator, 1).await.program_sha256.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_is_there_to_fetch_and_nothing_else() {
    let pki = Pki::new();
    let cluster = cluster(&pki, 1).await;
    let address = cluster.server().enrolment_address().unwrap();
    let get = async |path: &str| {
        let known = KnownAuthority::Pem(pki.dir.path().join("ca.crt").into());
        let mut config = stranger_config(&known).unwrap();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let mut stream = shake_hands(address, config).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        let _ = soon("an answer", stream.read_to_end(&mut answer)).await;
        String::from_utf8(answer).unwrap()
    };
    let program = get("/clustermesh-vm").await;
    assert!(
        program.starts_with("HTTP/1.1 200") && program.ends_with("\r\n\r\n#!/bin/true\n"),
        "{program}"
    );
    assert!(get("/metrics").await.starts_with("HTTP/1.1 404"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_returns_after_years_unless_a_setting_limits_that() {
    const RECORD: &str = "clustermesh.io/alloc/enrolment/machines/db-1";
    for setting in ["", "return_seconds = 604800\n"] {
        let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
        let cluster = cluster_with(&pki, 1, setting).await;
        let (operator, db) = (cluster.operator(&pki), files(&folder, "db-1"));
        let mut asks = asking(&token(&operator, 1).await, "db-1");
        enrol(&asks, &db).await.unwrap();
        let stored = operator.get(RECORD).await.unwrap().unwrap().value;
        let mut record: MachineRecord = serde_json::from_slice(&stored).unwrap();
        record.certificate_expires_unix_ms = 1;
        operator
            .put(put(RECORD, serde_json::to_string(&record).unwrap()))
            .await
            .unwrap();
        asks.proof = Proof::KnownKey(true);
        assert_eq!(enrol(&asks, &db).await.is_ok(), setting.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_had_lapsed_before_an_upgrade_does_not_return() {
    const RECORD: &str = "clustermesh.io/alloc/enrolment/machines/db-1";
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let mut cluster = cluster_with(&pki, 1, "").await;
    let (operator, mut requests) = (cluster.operator(&pki), Vec::new());
    for name in ["db-1", "db-2"] {
        let (mut asks, own) = (
            asking(&token(&operator, 1).await, name),
            files(&folder, name),
        );
        enrol(&asks, &own).await.unwrap();
        asks.proof = Proof::KnownKey(true);
        requests.push((asks, own));
    }
    let stored = operator.get(RECORD).await.unwrap().unwrap().value;
    let mut record: MachineRecord = serde_json::from_slice(&stored).unwrap();
    record.certificate_expires_unix_ms = 1;
    operator
        .put(put(RECORD, serde_json::to_string(&record).unwrap()))
        .await
        .unwrap();
    let config = format!(
        "cilium/cluster-config/{}",
        operator.mesh_status().await.unwrap().cluster
    );
    let stored = operator.get(config.clone()).await.unwrap().unwrap().value;
    let earlier = String::from_utf8_lossy(&stored).replace("unlimited_vm_return", "other");
    operator.put(put(&config, earlier)).await.unwrap();

    cluster.stop().await;
    cluster.restart(&pki).await;
    let url = token(&cluster.operator(&pki), 1).await.url;
    let mut have_returned = Vec::new();
    for (asks, own) in &mut requests {
        asks.url.clone_from(&url);
        have_returned.push(enrol(asks, own).await.is_ok());
    }
    assert_eq!(have_returned, [false, true]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_replaces_a_certificate_from_a_clock_that_was_ahead() {
    let (pki, folder) = (Pki::new(), tempfile::tempdir().unwrap());
    let cluster = cluster(&pki, 1).await;
    let (made, db) = (
        token(&cluster.operator(&pki), 1).await,
        files(&folder, "db-1"),
    );
    let first = enrol(&asking(&made, "db-1"), &db).await.unwrap();
    let [certificate, key] = ["ca.crt", "ca.key"]
        .map(|name| std::fs::read_to_string(pki.dir.path().join(name)).unwrap());
    let ca = Authority::load(&Pair { certificate, key }).unwrap();
    let held = Certificate::from_pem(&first.certificate).unwrap();
    std::fs::write(
        &db.cert,
        ca.renew(&held, held.not_after..held.not_after + 86_400)
            .unwrap(),
    )
    .unwrap();
    let renewals = spawn_renewals(&cluster, db.clone(), vec![first.url]);
    let client = cluster.client(db);
    soon("the machine's return", async {
        while client.agent_watch(0, 0).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    renewals.abort();
}
