use super::*;

#[test]
fn a_server_that_lets_no_machines_join_comes_with_the_setting_for_it() {
    for (code, expected) in [
        (tonic::Code::Unimplemented, "machines.enabled=true"),
        (tonic::Code::NotFound, "no such machine"),
    ] {
        let error = ClientError::Status {
            endpoint: "https://s1:2379".to_owned(),
            message: "no such machine".to_owned(),
            status: Box::new(tonic::Status::new(code, "")),
            failure: Default::default(),
        };
        let text = explained(error.into()).to_string();
        assert!(text.contains(expected), "{text}");
    }
}

fn args(port: u16, selector: &[(&str, &str)]) -> ExposeArgs {
    let label = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    ExposeArgs {
        name: "db".to_owned(),
        port,
        target_port: None,
        selector: selector.iter().map(label).collect(),
        check: None,
        namespace: "shop".to_owned(),
    }
}

#[test]
fn a_service_is_made_and_gains_ports_and_keeps_what_it_had() {
    let first = exposed(&args(5432, &[]), None).unwrap();
    assert_eq!(first.spec.selector["app"], "db");
    assert!(Manifest::from_json(&Manifest::Service(first.clone()).to_json()).is_ok());
    assert_eq!(
        exposed(&args(5432, &[]), Some(first.clone())).unwrap(),
        first
    );
    let second = exposed(&args(9187, &[]), Some(first.clone())).unwrap();
    let names: Vec<_> = second.spec.ports.iter().map(|port| &port.name).collect();
    assert_eq!(names, ["port-5432", "port-9187"]);
    assert!(Manifest::from_json(&Manifest::Service(second).to_json()).is_ok());
    let mut checked = args(5432, &[]);
    checked.check = Some(parse_check("/ready").unwrap());
    let service = exposed(&checked, Some(first.clone())).unwrap();
    assert_eq!(service.spec.checks[0].path.as_deref(), Some("/ready"));
    assert!(Manifest::from_json(&Manifest::Service(service).to_json()).is_ok());
    assert!(parse_check("http").is_err());
    let error = exposed(&args(1, &[("app", "other")]), Some(first)).unwrap_err();
    assert!(error.to_string().contains("selects app=db"), "{error}");
}

#[test]
fn the_state_names_all_that_is_special() {
    let mut machine = Machine {
        state: machine::State::Connected.into(),
        ..Machine::default()
    };
    assert_eq!(state_text(&machine), "connected");
    machine.behind_nat = true;
    machine.reduced = true;
    assert_eq!(
        state_text(&machine),
        "connected, behind a NAT, reduced mode"
    );
}

#[test]
fn the_line_carries_the_hash_of_the_program() {
    let mut made = CreateTokenResponse {
        token: "c1.id.secret.pin".to_owned(),
        url: "https://192.0.2.1:2381".to_owned(),
        program_sha256: "ab12".to_owned(),
        ..CreateTokenResponse::default()
    };
    made.programs = [("aarch64", "cd34"), ("x86_64", "ab12")]
        .map(|(architecture, sha256)| (architecture.to_owned(), sha256.to_owned()))
        .into();
    let line = command(&made).unwrap();
    for part in [
        "vm-aarch64 --connect-timeout 5) && echo 'cd34 ",
        "vm-x86_64 --connect-timeout 5) && echo 'ab12 ",
    ] {
        assert!(line.contains(part), "{line}");
    }
    assert!(!line.contains(['$', '"', '\n']), "{line}");
    made.program_sha256.clear();
    assert!(command(&made).is_err());
}

#[test]
fn lives_and_labels_are_read_as_people_write_them() {
    assert_eq!(parse_life("24h"), Ok(Duration::from_secs(86_400)));
    assert_eq!(parse_life("30m"), Ok(Duration::from_secs(1_800)));
    assert_eq!(parse_life("7d"), Ok(Duration::from_secs(604_800)));
    assert!(parse_life("h").is_err() && parse_life("xd").is_err());
    assert!(parse_label("app").is_err() && parse_label("=x").is_err());
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000);
    let shown = [999_000, 1_090_000, 4_600_000, 90_000_000].map(|until| left(until, now));
    assert_eq!(shown, ["expired", "90 s", "60 min", "24 h"]);
}
