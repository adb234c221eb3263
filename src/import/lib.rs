//! Converts keepalived.conf and haproxy.cfg of one or several nodes into one chinthe configuration, and reports every
//! line that is not carried over.
//!
//! ```text
//!   keepalived.conf ──▶ keepalived ──▶ nodes ─────┐
//!                                                 ├──▶ cluster ──▶ toml_text ──▶ config::parse
//!   haproxy.cfg ──────▶ haproxy ─────▶ services ──┘
//! ```
//!
//! To convert a keyword of haproxy.cfg, give it a row in `haproxy/keywords.rs`. A line that protects something and can't be
//! converted disables its service ([`Severity::Decide`]).

mod cluster;
mod haproxy;
mod host;
mod keepalived;
mod options;
mod patterns;
mod report;
mod services;
mod toml_text;
mod vips;
mod words;

use thiserror::Error;

pub use host::{Flaw, Host, HostFile};
pub use report::{ReportLine, Severity};

use chinthe_config::{self as config, LARGEST_FILE};
use report::Report;

/// A converted configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Imported {
    /// The configuration. [`config::parse`] accepts it.
    pub toml: String,
    /// Remarks on the imported files, ordered by file and line.
    pub report: Vec<ReportLine>,
}

impl Imported {
    /// Whether everything that had an effect was carried over.
    pub fn is_complete(&self) -> bool {
        self.report.iter().all(|line| !matches!(line.severity, Severity::LeftOut | Severity::Decide))
    }
}

/// Why no configuration could be made.
#[derive(Debug, Error)]
pub enum ImportError {
    /// No file was given.
    #[error("no file to import")]
    NoFile,
    /// A file is too large to be a configuration.
    #[error("{file} is too large: {size} bytes, at most {LARGEST_FILE} are allowed")]
    TooLarge {
        /// Name of the file.
        file: String,
        /// Size of the file in bytes.
        size: usize,
    },
    /// A file still has the placeholders of a template engine.
    #[error("{file}:{line} has a placeholder, {placeholder}: this is a template, not a configuration")]
    Template {
        /// Name of the file.
        file: String,
        /// Line number, starting at 1.
        line: usize,
        /// The placeholder.
        placeholder: String,
    },
    /// The files have neither a VIP nor a TCP service with a backend.
    #[error("nothing to import: the files contain neither a virtual IP nor a TCP service with a backend")]
    Nothing {
        /// Remarks on the imported files.
        report: Vec<ReportLine>,
    },
    /// The result is not a valid configuration.
    #[error("the files do not make a valid configuration:\n{problems}")]
    Refused {
        /// What is wrong with the result.
        problems: config::Problems,
        /// Remarks on the imported files.
        report: Vec<ReportLine>,
    },
}

impl ImportError {
    /// Remarks on the imported files.
    pub fn report(&self) -> &[ReportLine] {
        match self {
            ImportError::NoFile | ImportError::TooLarge { .. } | ImportError::Template { .. } => &[],
            ImportError::Nothing { report } | ImportError::Refused { report, .. } => report,
        }
    }

    /// What to do about it.
    pub fn hint(&self) -> &'static str {
        match self {
            ImportError::Template { .. } => "import the file that is made from it, as it is on a node",
            _ => "name configuration files of keepalived and haproxy",
        }
    }
}

/// The keywords of health checks that are carried over: those of keepalived.conf, and those of haproxy.cfg. Each is a row of
/// words that one line has in this order, such as `tcp-check expect rstring`.
pub fn check_keywords() -> [Vec<String>; 2] {
    [keepalived::check_keywords(), haproxy::check_keywords()]
}

/// Converts the files of one or several nodes. Each file is a name and its text.
pub fn import<'n>(
    keepalived: &[(String, String)],
    haproxy: &[(String, String)],
    host: impl Into<Host<'n>>,
) -> Result<Imported, ImportError> {
    let host = host.into();
    if keepalived.is_empty() && haproxy.is_empty() {
        return Err(ImportError::NoFile);
    }
    let files = || keepalived.iter().chain(haproxy);
    if let Some((file, text)) = files().find(|(_, text)| text.len() > LARGEST_FILE) {
        return Err(ImportError::TooLarge { file: file.clone(), size: text.len() });
    }
    if let Some(error) = files().find_map(|(file, text)| find_placeholder(file, text)) {
        return Err(error);
    }
    let (mut reports, mut nodes, mut proxies) = (Vec::new(), Vec::new(), Vec::new());
    for (file, (path, text)) in files().enumerate() {
        let mut report = Report { file, path: path.clone(), ..Report::default() };
        if file < keepalived.len() {
            nodes.push(keepalived::read(text, &mut report));
        } else {
            proxies.push(haproxy::read(text, host, &mut report));
        }
        reports.push(report);
    }
    let cluster = cluster::combine(&nodes, proxies, host, &mut reports);
    let report = reports.into_iter().flat_map(|report| report.lines).collect();
    if cluster.vips.is_empty() && cluster.services.is_empty() {
        return Err(ImportError::Nothing { report });
    }
    let toml = toml_text::write(&cluster);
    match config::parse(&toml, "the result") {
        Ok(_) => Ok(Imported { toml, report }),
        Err(problems) => Err(ImportError::Refused { problems, report }),
    }
}

/// Finds the placeholders of Jinja, Go templates, ERB and similar engines.
fn find_placeholder(file: &str, text: &str) -> Option<ImportError> {
    let engines = [("{{", "}}"), ("{%", "%}"), ("<%", "%>"), ("<--", "-->")];
    text.lines().enumerate().find_map(|(index, line)| {
        let line = line.split(['#', '!']).next().unwrap_or(line);
        engines.iter().find_map(|(start, end)| {
            let from = line.find(start)?;
            let length = line[from..].find(end)? + end.len();
            let placeholder =
                format!("`{}`", &line[from..from + length]).replace(char::is_control, "\u{fffd}");
            Some(ImportError::Template { file: file.to_owned(), line: index + 1, placeholder })
        })
    })
}
