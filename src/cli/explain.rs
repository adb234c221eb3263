//! `chinthe explain VIP`: why each node holds the VIP or doesn't.

use super::admin_target;
use super::arguments::ExplainArguments;
use super::output::print_report;
use super::terminal::Screen;
use chinthe_config::{ErrorReport, Failure};
use chinthe_report::admin::fetch_status;
use chinthe_report::status::explanation;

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
    let holder = vip
        .holder
        .as_ref()
        .map_or("no node".to_owned(), |holder| format!("`{holder}`"));
    let table = explanation::render(vip, &status.members, width);
    print_report(&format!("{holder} holds `{name}` now\n\n{table}"))
}
