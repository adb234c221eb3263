//! What a service with `balance = "single"` excludes.

use chinthe_model::{Balance, MAX_SINGLE_SERVICES};

use super::lookups::enabled_services;
use crate::errors::Findings;
use crate::file::Section;
use crate::model::{Endpoint, Forward, Transport};
use crate::options::{self as key, Setting};

const ONE_SERVER: &str = "give each server a backend with its `address`";

pub(super) fn check_single(file: &Section, findings: &mut Findings<'_>) {
    let mut count = 0;
    for service in enabled_services(file) {
        if service.get(key::SERVICE_BALANCE) != Balance::Single {
            if service.get(key::SERVICE_REJOIN) {
                findings.problem(
                    &service.span_of(key::SERVICE_REJOIN),
                    "`rejoin` needs `balance = \"single\"`",
                    "set that, or remove `rejoin`",
                );
            }
            continue;
        }
        count += 1;
        if count == MAX_SINGLE_SERVICES + 1 {
            findings.problem(
                &service.span_of(key::SERVICE_BALANCE),
                format!("more than {MAX_SINGLE_SERVICES} services have `balance = \"single\"`"),
                "use a second cluster for the others",
            );
        }
        check_exclusions(service, findings);
    }
}

fn check_exclusions(service: &Section, findings: &mut Findings<'_>) {
    let mut exclude = |section: &Section, key: &'static Setting, what: &str, hint: &'static str| {
        let message = format!("`balance = \"single\"` excludes {what}");
        findings.problem(&section.span_of(key), message, hint);
    };
    if service.get(key::SERVICE_PROTOCOL) == Transport::Udp {
        exclude(
            service,
            key::SERVICE_PROTOCOL.setting,
            "`protocol = \"udp\"`: only connections can be reset",
            "use `balance = \"first\"`",
        );
    } else if service.get(key::SERVICE_FORWARD) == Forward::Kernel {
        exclude(
            service,
            key::SERVICE_FORWARD.setting,
            "`forward = \"kernel\"`: only the proxy can let clients wait while the writer changes",
            "remove `forward`",
        );
    }
    for backend in service.sections(key::SERVICE_BACKEND) {
        if backend.get(key::SERVICE_BACKEND_BACKUP) {
            exclude(
                backend,
                key::SERVICE_BACKEND_BACKUP.setting,
                "`backup`: each server besides the writer is a spare",
                "remove `backup`, and put this backend last",
            );
        }
        for key in [
            key::SERVICE_BACKEND_ADDRESSES.setting,
            key::SERVICE_BACKEND_REGISTER.setting,
        ] {
            if backend.mentions(key) {
                let what = format!("`{key}`: a backend has to be one server");
                exclude(backend, key, &what, ONE_SERVER);
            }
        }
        let address = backend.get_at(key::SERVICE_BACKEND_ADDRESS);
        if address.is_some_and(|at| matches!(at.value, Endpoint::Service(_))) {
            exclude(
                backend,
                key::SERVICE_BACKEND_ADDRESS.setting,
                "SRV records: a backend has to be one server",
                ONE_SERVER,
            );
        }
    }
}
