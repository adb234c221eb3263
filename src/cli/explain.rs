//! `chinthe explain VIP`: why each node holds the VIP or doesn't, now or after a change.

use super::admin_target;
use super::arguments::ExplainArguments;
use super::output::print_report;
use super::terminal::Screen;
use chinthe_config::{ErrorReport, Failure};
use chinthe_report::admin::{ClientError, fetch_forecast, fetch_status};
use chinthe_report::status::{Vip, explanation};

pub(super) fn run(arguments: &ExplainArguments) -> Result<(), ErrorReport> {
    let target = admin_target::target(&arguments.target)?;
    let width = Screen::of(&std::io::stdout()).width;
    let name = &arguments.vip;
    let (_, status) = fetch_status(&target)?;
    let Some(vip) = status.vips.iter().find(|vip| vip.name == *name) else {
        let names: Vec<String> = status
            .vips
            .iter()
            .map(|vip| format!("`{}`", vip.name))
            .collect();
        let hint = match names.len() {
            0 => "the configuration has no VIP".to_owned(),
            _ => format!("the VIPs are {}", names.join(", ")),
        };
        return Err(Failure::new(format!("there is no VIP `{name}`"), hint).into());
    };
    let Some(changes) = &arguments.changes else {
        let summary = summary(vip, "holds", "now");
        return print_report(&format!(
            "{summary}\n\n{}",
            explanation::render(vip, &status.members, width)
        ));
    };
    let vip = fetch_forecast(&target, name, changes).map_err(|error| match error {
        ClientError::Refused { status, detail, .. } if status.as_u16() == 400 => {
            let hint = "for example `ha1 down`, or `myweb fails on ha1 and ha2 drained`";
            ErrorReport::from(Failure::new(format!("`--if`: {detail}"), hint))
        }
        other => other.into(),
    })?;
    let summary = summary(&vip, "would hold", &format!("if {changes}"));
    print_report(&format!(
        "{summary}\n\n{}",
        explanation::render(&vip, &[], width)
    ))
}

fn summary(vip: &Vip, verb: &str, when: &str) -> String {
    let holder = vip
        .holder
        .as_ref()
        .map_or("no node".to_owned(), |holder| format!("`{holder}`"));
    format!("{holder} {verb} `{}` {when}", vip.name)
}
