//! The steps of an import, from the texts of the files to the validated result.

use std::net::IpAddr;

use chinthe_config::{self as config, Failure, MAX_VIP_ADDRESSES};
use thiserror::Error;

use crate::input::host::Host;
use crate::input::report::{Report, ReportLine, Severity};
use crate::input::text;
use crate::input::words::Format;
use crate::merge::cluster;
use crate::{haproxy, keepalived, toml_text};

const NAME_FILES: &str = "name configuration files of keepalived and haproxy";

/// A converted configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Imported {
    /// The configuration. [`config::parse`] accepts it.
    pub toml: String,
    /// The names of the VIPs in the configuration.
    pub vips: Vec<String>,
    /// Remarks on the imported files, ordered by file and line.
    pub report: Vec<ReportLine>,
}

impl Imported {
    /// Whether everything that had an effect was carried over.
    pub fn is_complete(&self) -> bool {
        self.report
            .iter()
            .all(|line| line.severity < Severity::LeftOut)
    }
}

/// Why no configuration could be made.
#[derive(Debug, Error)]
#[error("{failure}")]
pub struct ImportError {
    /// What is wrong, and the next step.
    pub failure: Failure,
    /// Remarks on the imported files. Empty if the files were not read.
    pub report: Vec<ReportLine>,
}

impl From<Failure> for ImportError {
    fn from(failure: Failure) -> Self {
        Self {
            failure,
            report: Vec::new(),
        }
    }
}

/// The keywords of health checks that are carried over: those of keepalived.conf, and those of
/// haproxy.cfg. Each is a row of words that one line has in this order, such as
/// `tcp-check expect rstring`.
pub fn check_keywords() -> [Vec<String>; 2] {
    [keepalived::check_keywords(), haproxy::check_keywords()]
}

/// Converts the files of one or several nodes. Each file is a name and its text.
///
/// Each file of keepalived is that of one node. Those of haproxy are one configuration, as with
/// `haproxy -f`, until a proxy occurs again: that begins the configuration of another node.
pub fn import<'n>(
    keepalived: &[(String, String)],
    haproxy: &[(String, String)],
    host: impl Into<Host<'n>>,
) -> Result<Imported, ImportError> {
    import_for_nodes(&[], keepalived, haproxy, host.into())
}

/// Like [`import`], with the name and the address of each node, which become `[cluster.nodes]`.
///
/// A file of keepalived belongs to the node whose address or name it shows. The other files get the
/// other nodes in their order. Fails if `named` is not empty and has fewer nodes than there are such
/// files, or has a name or an address twice.
pub fn import_for_nodes(
    named: &[(String, IpAddr)],
    keepalived: &[(String, String)],
    haproxy: &[(String, String)],
    host: Host<'_>,
) -> Result<Imported, ImportError> {
    check_nodes(named, keepalived.len())?;
    if keepalived.is_empty() && haproxy.is_empty() {
        return Err(Failure::new("no file to import", NAME_FILES).into());
    }
    for (files, format) in [(keepalived, Format::Keepalived), (haproxy, Format::Haproxy)] {
        for (file, content) in files {
            text::check(file, content, format)?;
        }
    }
    let mut reports = Vec::new();
    let mut nodes = Vec::new();
    let mut proxies = Vec::new();
    for file in keepalived.chunks(1) {
        let mut report = Report::new(reports.len(), file);
        text::report_damage(file, Format::Keepalived, &mut report);
        let node = keepalived::read(&file[0].1, &mut report);
        check_size(&file[0].0, &node)?;
        nodes.push(node);
        reports.push(report);
    }
    for (files, repeated) in haproxy::split_by_node(haproxy) {
        let mut report = Report::new(reports.len(), files);
        text::report_damage(files, Format::Haproxy, &mut report);
        if let Some(section) = repeated {
            let text = format!(
                "read as the configuration of another node, because `{section}` occurs again"
            );
            report.for_operator(0, text);
        }
        proxies.push(haproxy::read(files, host, &mut report));
        reports.push(report);
    }
    let cluster = cluster::combine(&nodes, named, proxies, host, &mut reports);
    let report = reports
        .iter()
        .flat_map(|report| &report.lines)
        .cloned()
        .collect();
    if cluster.vips.is_empty() && cluster.services.is_empty() {
        let message = "nothing to import: the files contain neither a virtual IP nor a TCP service with a backend";
        return Err(ImportError {
            failure: Failure::new(message, NAME_FILES),
            report,
        });
    }
    let toml = toml_text::write(&cluster, &reports);
    if let Err(problems) = config::parse(&toml, "the result") {
        let message = format!("the files do not make a valid configuration:\n{problems}");
        return Err(ImportError {
            failure: Failure::new(message, NAME_FILES),
            report,
        });
    }
    let vips = cluster.vips.iter().map(|vip| vip.name.clone()).collect();
    Ok(Imported { toml, vips, report })
}

fn check_nodes(named: &[(String, IpAddr)], files: usize) -> Result<(), Failure> {
    let hint = "give one `--node NAME=ADDRESS` for each node, in the order of keepalived's files";
    if (1..files).contains(&named.len()) {
        let message = format!(
            "`--keepalived` has the files of {files} nodes, but `--node` names only {}",
            named.len()
        );
        return Err(Failure::new(message, hint));
    }
    for (index, (name, address)) in named.iter().enumerate() {
        let mut earlier = named[..index].iter();
        if earlier.any(|(other, at)| other == name || at == address) {
            let message = format!("`--node {name}={address}` repeats a name or an address");
            return Err(Failure::new(message, hint));
        }
    }
    Ok(())
}

/// Refuses too many addresses early, because the merge compares each VIP with all others.
fn check_size(file: &str, node: &keepalived::KeepalivedFile) -> Result<(), Failure> {
    let addresses = node.instances.iter().map(|vip| vip.addresses.len());
    if addresses.sum::<usize>() > MAX_VIP_ADDRESSES {
        return Err(Failure::new(
            format!("{file} has more virtual addresses than the limit of {MAX_VIP_ADDRESSES}"),
            "distribute them over several clusters, each with its own nodes",
        ));
    }
    Ok(())
}
