//! The command line. Results go to standard output; errors, warnings and reports go to standard
//! error.

mod admin_target;
mod adopt;
mod arguments;
mod check;
mod clients;
mod doctor;
mod events;
mod explain;
mod forget;
mod help;
mod import;
mod init;
mod overrides;

mod prometheus_config;
mod reference;
mod reload;
mod secret;
mod servers;
mod status;
mod token;
mod vip_move;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};

use self::arguments::{
    Arguments, Command, HostArguments, LabArguments, RunArguments, SecretCommand,
};
use crate::output::{self, FAILED, fail};
use crate::tools::apply;
use chinthe_config::ErrorReport;
use chinthe_core::AdminState;
use chinthe_daemon::{self as node, RunError, RunOptions};
use chinthe_lab as lab;
use chinthe_privileged::forwarding;
use chinthe_privileged::guard;
use chinthe_privileged::launcher;

/// The name of daemon, guard and lab in `ps`, even if the binary has another name.
const PROCESS_NAME: &std::ffi::CStr = c"chinthe";

/// Runs the command of this process. Call it before any thread is started, because the lab enters
/// its namespaces here.
pub fn main() -> ExitCode {
    // Without the name, everything still works.
    let _ = rustix::thread::set_name(PROCESS_NAME);
    #[cfg(target_env = "gnu")]
    use_built_in_lookups_if_static();
    let parsed = Arguments::from_arg_matches(&definition().get_matches());
    let arguments = parsed.unwrap_or_else(|error| error.exit());
    run(arguments.command).unwrap_or_else(|report| fail(FAILED, report))
}

/// The commands with their options and help texts. The tests compare the documentation with them.
pub fn definition() -> clap::Command {
    help::group_commands(help::describe_override_options(Arguments::command()))
}

/// glibc loads the modules that /etc/nsswitch.conf names, and some of them crash in a static
/// program. Since glibc 2.34, files and DNS need no module.
#[cfg(target_env = "gnu")]
#[allow(unsafe_code)]
fn use_built_in_lookups_if_static() {
    unsafe extern "C" {
        /// From `<nss.h>`.
        fn __nss_configure_lookup(
            database: *const libc::c_char,
            services: *const libc::c_char,
        ) -> libc::c_int;
    }
    // SAFETY: it only reads a number, the address of the dynamic loader.
    if unsafe { libc::getauxval(libc::AT_BASE) } != 0 {
        return;
    }
    for (database, services) in [
        (c"passwd", c"files"),
        (c"group", c"files"),
        (c"initgroups", c"files"),
        (c"hosts", c"files dns"),
    ] {
        // SAFETY: both are constant C strings, and no other thread runs yet.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}

fn run(command: Command) -> Result<ExitCode, ErrorReport> {
    match command {
        Command::Run(RunArguments { host, .. }) => {
            return Ok(launcher::main(host.config, host.node.as_deref()));
        }
        Command::Daemon(arguments) => return Ok(run_daemon(arguments)),
        Command::Init(arguments) => init::run(&arguments)?,
        Command::Check { file, config } => check::run(&config.unwrap_or(file))?,
        Command::Doctor(arguments) => return doctor::run(&arguments),
        Command::Import(arguments) => return Ok(import::run(&arguments)),
        Command::Apply(arguments) => apply::run(&arguments)?,
        Command::Edit(arguments) => apply::run_editor(&arguments)?,
        Command::Applier { .. } => apply::run_applier()?,
        Command::Forget(arguments) => forget::run(&arguments)?,
        Command::Adopt(arguments) => adopt::run(arguments)?,
        Command::Lab(arguments) => return Ok(run_lab(arguments)),
        Command::Status(arguments) => return status::run(&arguments),
        Command::Connections(arguments) => clients::connections(&arguments)?,
        Command::Clients(arguments) => clients::clients(&arguments)?,
        Command::Block(arguments) => overrides::block(true, &arguments)?,
        Command::Unblock(arguments) => overrides::block(false, &arguments)?,
        Command::Explain(arguments) => explain::run(&arguments)?,
        Command::Events(arguments) => events::run(&arguments)?,
        Command::Drain(arguments) => overrides::drain(AdminState::Drain, &arguments)?,
        Command::Maint(arguments) => overrides::drain(AdminState::Maint, &arguments)?,
        Command::Ready(arguments) => overrides::ready(&arguments)?,
        Command::Weight(arguments) => overrides::set_weight(&arguments)?,
        Command::Add(arguments) => overrides::register(true, &arguments)?,
        Command::Remove(arguments) => overrides::register(false, &arguments)?,
        Command::Switch(arguments) => overrides::switch(&arguments)?,
        Command::Token(arguments) => token::run(&arguments)?,
        Command::Move(arguments) => overrides::move_vip(&arguments)?,
        Command::Upgrade { if_new, node } => reload::upgrade(&node, if_new)?,
        Command::Reload {
            cluster,
            without,
            force,
            node,
        } => reload::run(&node, cluster, without, force)?,
        Command::Secret { command: None } => secret::print_new()?,
        Command::Secret {
            command: Some(SecretCommand::Rotate(arguments)),
        } => secret::rotate(&arguments)?,
        Command::PrometheusConfig { config } => prometheus_config::run(&config)?,
        Command::Completions { shell } => reference::print_completions(shell)?,
        Command::Man { directory } => reference::write_manual(&directory)?,
        Command::Schema => reference::print_schema()?,
        Command::SystemdUnit => reference::print_systemd_unit()?,
        Command::Version => output::print(&definition().render_version())?,
        Command::Guard => return Ok(guard::main()),
        Command::Forwarder => return Ok(forwarding::main()),
        Command::FirewallTrial(RunArguments { host, .. }) => reload::run_firewall_trial(&host)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn run_daemon(arguments: RunArguments) -> ExitCode {
    let RunArguments {
        host: HostArguments { config, node },
        log,
    } = arguments;
    match node::run(&RunOptions { config, node, log }) {
        Ok(()) => ExitCode::SUCCESS,
        Err(RunError::Config(report)) => fail(FAILED, report),
        Err(RunError::Other(failure)) => fail(2, failure),
    }
}

fn run_lab(arguments: LabArguments) -> ExitCode {
    let LabArguments {
        nodes,
        backends,
        config,
        port,
        script,
    } = arguments;
    lab::run(&lab::Options {
        nodes: nodes.into(),
        backends: backends.into(),
        configs: config,
        port,
        script,
    })
}
