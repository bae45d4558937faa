//! The report as JUnit XML.

use clustermesh_kubernetes_admin::connectivity::{Report, Verdict};

use crate::output::printable;

pub fn render(report: &Report) -> String {
    let mut cases = Vec::new();
    for check in &report.checks {
        let detail = escape(&check.detail);
        let remedy = escape(check.remedy.unwrap_or_default());
        let body = match check.result {
            Verdict::Ok => format!("<system-out>{detail}</system-out>"),
            Verdict::Failed => {
                format!(r#"<failure message="{detail}">{detail}. {remedy}</failure>"#)
            }
            Verdict::Skipped => format!(r#"<skipped message="{detail}"/>"#),
        };
        let to = if check.to.is_empty() { "" } else { " to " };
        let name = format!(
            "{} {} from {}{to}{}",
            check.name,
            check.family.name(),
            check.from,
            check.to
        );
        cases.push(case(&name, check.seconds, &body));
    }
    // A run that has ended early must not look green.
    for error in &report.errors {
        cases.push(case(
            "run",
            0.0,
            &format!(r#"<error message="{}"/>"#, escape(error)),
        ));
    }
    let [_, failed, skipped] = super::counts(report);
    format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<testsuites>
  <testsuite name="clustermesh connectivity test" tests="{}" failures="{failed}" errors="{}" skipped="{skipped}">
{}  </testsuite>
</testsuites>
"#,
        cases.len(),
        report.errors.len(),
        cases.concat()
    )
}

fn case(name: &str, seconds: f64, body: &str) -> String {
    let name = escape(name);
    format!(
        "    <testcase classname=\"connectivity\" name=\"{name}\" time=\"{seconds:.3}\">{body}</testcase>\n"
    )
}

/// XML 1.0 cannot hold control characters, U+FFFE and U+FFFF, not even as references.
fn escape(text: &str) -> String {
    printable(text)
        .replace(['\u{fffe}', '\u{ffff}'], "\u{fffd}")
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_end_is_an_error_whose_text_stays_text() {
        let xml = render(&Report {
            namespace: String::new(),
            checks: Vec::new(),
            errors: vec!["\"/><a>&\0".to_owned()],
        });
        assert!(
            xml.contains(r#"tests="1" failures="0" errors="1""#),
            "{xml}"
        );
        assert!(
            xml.contains("message=\"&quot;/&gt;&lt;a&gt;&amp;\u{fffd}\"/>"),
            "{xml}"
        );
    }
}
