//! The events about the server that has all clients of a service: its writer, or a `backup`.

use crate::telemetry::Event;
use chinthe_core::{Service, ServiceId, Services, WriterCause, WriterChange};

/// Stands for the name of a server that only other nodes' files have.
const UNKNOWN: &str = "?";

/// The new clients of a service go to a `backup`, or have left one.
#[derive(Debug)]
pub struct BackupChange {
    /// The name of the service.
    pub service: String,
    /// The backend that had the new clients.
    pub from: String,
    /// The one that has them now.
    pub to: String,
    /// Whether that is a backup.
    pub is_to_backup: bool,
    /// The word for the event's field.
    pub cause: &'static str,
    /// The connections that this node has closed.
    pub closed: u64,
}

/// Logs that a service has another writer.
pub fn log_writer_change(change: &WriterChange, services: &Services) {
    let Some(service) = services.get(change.service).map(Service::name) else {
        return;
    };
    let reason = match change.cause {
        WriterCause::First | WriterCause::Renamed => "the service had no writer",
        WriterCause::Down => "most nodes have found the former one down",
        WriterCause::Maint => "the former one is in maintenance",
        WriterCause::Removed => "the former one has left the file",
        WriterCause::Switch => "an operator has run `chinthe switch`",
        WriterCause::Partition | WriterCause::SplitBrain => {
            "the other side of a partition has used it"
        }
    };
    Event::WriterChanged {
        service,
        backend: change.to.as_deref().unwrap_or(UNKNOWN),
        from: change.from.as_deref(),
        cause: change.cause.into(),
        reason,
        closed: change.closed,
    }
    .emit();
}

/// Logs that two writers of a service have had clients.
pub fn log_diverged_writers(service: ServiceId, writer: Option<&str>, services: &Services) {
    if let Some(service) = services.get(service).map(Service::name) {
        let backend = writer.unwrap_or(UNKNOWN);
        Event::WritersDiverged { service, backend }.emit();
    }
}

/// Logs that clients go to a backup, or have left one.
pub fn log_backup_change(change: &BackupChange) {
    let (service, backend, from) = (&*change.service, &*change.to, &*change.from);
    let (cause, closed) = (change.cause, change.closed);
    if change.is_to_backup {
        Event::BackupUsed {
            service,
            backend,
            from,
            cause,
            closed,
        }
    } else {
        Event::BackupLeft {
            service,
            backend,
            from,
            cause,
            closed,
        }
    }
    .emit();
}
