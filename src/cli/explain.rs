//! `chinthe explain [VIP]`: why each node holds a VIP or doesn't.

use super::admin_target;
use super::arguments::ExplainArguments;
use crate::output::Screen;
use crate::output::print_report;
use chinthe_config::{ErrorReport, Failure};
use chinthe_report::admin::fetch_status_of;
use chinthe_report::status::{Status, Vip, explanation};

pub(super) fn run(arguments: &ExplainArguments) -> Result<(), ErrorReport> {
    let target = admin_target::target(&arguments.target)?;
    let status = fetch_status_of(&target, "")?;
    let Some(name) = &arguments.vip else {
        if status.vips.is_empty() {
            return print_report(&format!("`{}` has no VIP\n", status.node));
        }
        let texts: Vec<String> = status
            .vips
            .iter()
            .map(|vip| describe(vip, &status))
            .collect();
        return print_report(&texts.join("\n"));
    };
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
    print_report(&describe(vip, &status))
}

fn describe(vip: &Vip, status: &Status) -> String {
    let width = Screen::of(&std::io::stdout()).width;
    let name = &vip.name;
    let holder = vip
        .holder
        .as_ref()
        .map_or("no node".to_owned(), |holder| format!("`{holder}`"));
    let table = explanation::render(vip, &status.members, width);
    format!("{holder} holds `{name}` now\n\n{table}")
}
