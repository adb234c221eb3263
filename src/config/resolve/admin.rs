//! Reads `[admin]`.

use crate::errors::Findings;
use crate::file::Section;
use crate::model::{Access, Admin, NodePort};
use crate::options as key;

pub(super) fn admin(section: &Section, findings: &mut Findings<'_>) -> Admin {
    let listen = section.get(key::ADMIN_LISTEN);
    let port = section.get(key::ADMIN_NODE_PORT);
    let access = section.get(key::ADMIN_NODE_ACCESS);
    let certificate = section.get(key::ADMIN_CERTIFICATE_FILE);
    let is_open = listen.is_some_and(|listen| !listen.ip().is_loopback());
    // Otherwise the file would suggest a protection that no listener has.
    for (key, is_set, needed) in [
        (
            key::ADMIN_NODE_ACCESS.setting,
            access != Access::Metrics && !is_open,
            key::ADMIN_NODE_PORT.setting,
        ),
        (
            key::ADMIN_CERTIFICATE_FILE.setting,
            certificate.is_some(),
            key::ADMIN_NODE_PORT.setting,
        ),
        (
            key::ADMIN_KEY_FILE.setting,
            section.has(key::ADMIN_KEY_FILE),
            key::ADMIN_CERTIFICATE_FILE.setting,
        ),
    ] {
        if is_set && !section.mentions(needed) {
            let message = format!("`admin.{key}` has no effect without `{needed}`");
            findings.absence(
                &section.span_of(key),
                message,
                format!("add `{needed}`, or remove `{key}`"),
            );
        }
    }
    if is_open && listen.map(|listen| listen.port()) == port {
        let hint = "remove `listen`: its default is the loopback address";
        findings.problem(
            &section.span_of(key::ADMIN_NODE_PORT),
            "`admin.node_port` is also the port of `admin.listen`",
            hint,
        );
    }
    let tls_files = certificate.map(|file| {
        [
            file.clone(),
            section.get(key::ADMIN_KEY_FILE).unwrap_or(file),
        ]
    });
    let node_port = port.map(|port| NodePort { port, tls_files });
    Admin {
        listen,
        socket: section.get(key::ADMIN_SOCKET),
        token_file: section.get(key::ADMIN_TOKEN_FILE),
        node_access: access,
        node_port,
    }
}
