# promtool test rules certificates.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1h
tests:
  # A certificate that is renewed each day is no reason to wake anybody, one of a year is.
  - interval: 1h
    input_series:
      - {series: 'clustermesh_certificate_end_seconds{file="node.crt"}', values: "86400x12 129600x12 172800x12 216000x12 259200x12 302400x12 345600x12 388800x12 432000x12 475200x12"}
      - {series: 'clustermesh_certificate_end_seconds{file="server.crt", instance="s1"}', values: "864000x130"}
    alert_rule_test:
      - {alertname: ClustermeshCertificateEndsSoon, eval_time: 60h, exp_alerts: []}
      - {alertname: ClustermeshCertificateEnds, eval_time: 100h, exp_alerts: []}
      - alertname: ClustermeshCertificateEndsSoon
        eval_time: 120h
        exp_alerts:
          - exp_labels: {severity: warning, file: server.crt}
            exp_annotations:
              summary: "server.crt ends in 5d 0h 0m 0s [s1]"
              description: "Issue it anew before that. Programs take a changed file without a restart."
              runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
  # A server without SPIFFE reports 0.
  - interval: 1h
    input_series:
      - {series: 'clustermesh_server_spiffe_ca_end_seconds{instance="off"}', values: "0x30"}
      - {series: 'clustermesh_server_spiffe_ca_end_seconds{instance="s1"}', values: "172800x30"}
    alert_rule_test:
      - {alertname: ClustermeshSpiffeCaEndsSoon, eval_time: 23h, exp_alerts: []}
      - alertname: ClustermeshSpiffeCaEndsSoon
        eval_time: 25h
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "The CA of SVIDs ends in 23h 0m 0s [s1]"
              description: "Replace it before that. No SVID outlasts it."
              runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
