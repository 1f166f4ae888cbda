//! `leasehold doctor`: checks the server for unsafe configuration.

use anstyle::AnsiColor;
use leasehold::__private::remedy_of;
use leasehold::inspect::{Finding, Severity};

use crate::args::Doctor;
use crate::connection::ConnectionArgs;
use crate::failure::{Result, advice_for};
use crate::output::term;
use crate::output::text::to_json;

/// Exits with 1 if any finding is unsafe.
pub(super) fn doctor(connection: &ConnectionArgs, options: &Doctor) -> Result<u8> {
    let mut findings = connection.client()?.doctor()?;
    for finding in &mut findings {
        if let Some(advice) = remedy_of(finding).map(advice_for) {
            finding.remedy = advice.into();
        }
    }
    let text = if options.json {
        to_json(&findings)
    } else if findings.is_empty() {
        "no problems found\n".into()
    } else {
        findings.iter().map(format_finding).collect()
    };
    term::print(&text)?;
    Ok(findings
        .iter()
        .any(|finding| finding.severity == Severity::Unsafe)
        .into())
}

fn format_finding(finding: &Finding) -> String {
    let (color, severity) = match finding.severity {
        Severity::Unsafe => (AnsiColor::Red, "unsafe"),
        _ => (AnsiColor::Yellow, "note  "),
    };
    let style = color.on_default().bold();
    let message = &finding.message;
    let remedy = &finding.remedy;
    format!("{style}{severity}{style:#}  {message}\n        {remedy}\n")
}
