//! End-to-end tests: real daemons in network namespaces, with a client and an ARP monitor.
//!
//! Each test runs in its own process, because only a process with one thread can enter a sandbox. `cargo e2e -- WORD` runs the tests
//! whose names contain the word. The options are those of Rust's own harness; `--include-ignored` adds the long tests.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "no node runs this code")]

mod accidents;
mod admin_access;
mod administration;
mod all_nodes;
mod backends;
mod boards;
mod both_modes;
mod broken_paths;
mod browser;
mod checks;
mod clients_network;
mod cluster;
mod cluster_reload;
mod command_line;
mod connections;
mod control_loop;
mod differential;
mod discovery;
mod dns;
mod doctor;
mod draining;
mod explain;
mod failover;
mod fence;
mod firewall;
mod foreign;
mod forged;
mod full_rate;
mod groups;
mod guard;
mod handover;
mod harness;
mod host;
mod hostile_daemon;
mod import;
mod interfaces;
mod ipv6;
mod lab;
mod large;
mod left_behind;
mod like_haproxy;
mod logs;
mod migration;
mod names;
mod nftables;
mod node;
mod notify;
mod one_writer;
mod overrides;
mod page;
mod pair;
mod paths;
mod primary;
mod privileges;
mod problems;
mod program;
mod prometheus;
mod public_boards;
mod quorum;
mod racks;
mod random;
#[allow(dead_code, reason = "the simulator uses the other functions")]
#[path = "../sim/random.rs"]
mod random_numbers;
mod recipes;
mod refusals;
mod reload;
mod reload_vips;
mod restart;
mod routes;
mod routing;
mod rulesets;
mod same_checks;
mod scene;
mod secrets;
mod session_process;
mod shared_ports;
mod size;
mod sniffer;
mod spread;
mod stand_in;
mod strangers;
mod survive;
mod systemd;
mod thirty;
mod traces;
mod tracking;
mod udp;
mod upgrade;
mod views;
mod wall_clock;

use std::process::ExitCode;

fn main() -> ExitCode {
    if let Some(part) = stand_in::part() {
        return part.play();
    }
    if let Some(status) = session_process::main() {
        return status;
    }
    harness::main(
        &[
            random::TESTS,
            all_nodes::TESTS,
            lab::TESTS,
            node::TESTS,
            left_behind::TESTS,
            pair::TESTS,
            explain::TESTS,
            command_line::TESTS,
            doctor::TESTS,
            draining::TESTS,
            failover::TESTS,
            clients_network::TESTS,
            routing::TESTS,
            fence::TESTS,
            firewall::TESTS,
            guard::TESTS,
            interfaces::TESTS,
            ipv6::TESTS,
            full_rate::TESTS,
            backends::TESTS,
            names::TESTS,
            checks::TESTS,
            like_haproxy::TESTS,
            same_checks::TESTS,
            connections::TESTS,
            differential::TESTS,
            udp::TESTS,
            dns::TESTS,
            shared_ports::TESTS,
            routes::TESTS,
            primary::TESTS,
            administration::TESTS,
            admin_access::TESTS,
            privileges::TESTS,
            hostile_daemon::TESTS,
            forged::TESTS,
            rulesets::TESTS,
            accidents::TESTS,
            restart::TESTS,
            reload_vips::TESTS,
            secrets::TESTS,
            reload::TESTS,
            logs::TESTS,
            systemd::TESTS,
            strangers::TESTS,
            refusals::TESTS,
            recipes::tests(),
            cluster::TESTS,
            cluster_reload::TESTS,
            control_loop::TESTS,
            upgrade::TESTS,
            views::TESTS,
            wall_clock::TESTS,
            overrides::TESTS,
            thirty::TESTS,
            problems::TESTS,
            prometheus::TESTS,
            boards::TESTS,
            page::TESTS,
            large::TESTS,
            traces::TESTS,
            quorum::TESTS,
            handover::TESTS,
            notify::TESTS,
            one_writer::TESTS,
            paths::TESTS,
            tracking::TESTS,
            groups::TESTS,
            discovery::TESTS,
            migration::TESTS,
            import::TESTS,
            spread::TESTS,
            size::TESTS,
            foreign::TESTS,
            survive::TESTS,
            both_modes::TESTS,
        ]
        .concat(),
    )
}
