//! Which fields of problems are only for readers with the right `read`. A field's type decides that, and
//! the table of problems takes no type that this file lacks.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::status::phrases::Excerpt;
use crate::status::problem_details::{
    BackendName, Checked, FullBackends, InterfaceFault, Majority, Mismatch, MissingSpare,
    PathFault, Peer, Unusable, WrongEntry,
};
use crate::status::subject::Subject;
use chinthe_config::{Confidential, Failure, Invisible};
use chinthe_core::guard::OptionalKernelFeature;
use chinthe_core::{CheckFailure, CommandFailure, Mac};
use chinthe_wire::seal::Reject;

pub(super) trait Conceal {
    fn conceal(&mut self) {}
}

macro_rules! confidential {
    ($($type:ty),*) => {$(
        impl Conceal for $type {
            fn conceal(&mut self) {
                Self::conceal(self);
            }
        }
    )*};
}

macro_rules! public {
    ($($type:ty),*) => {$(impl Conceal for $type {})*};
}

confidential!(Confidential, CheckFailure, CommandFailure);

// A `String` is for names, and for the errors of the host.
public!(
    String,
    Vec<String>,
    BTreeSet<String>,
    Excerpt<String>,
    Excerpt<(String, String)>
);
public!(bool, u32, u64, Vec<u32>, Duration, IpAddr, SocketAddr, Mac);
public!(
    BackendName,
    Checked,
    FullBackends,
    InterfaceFault,
    Majority,
    Mismatch,
    MissingSpare
);
public!(
    PathFault,
    Peer,
    WrongEntry,
    Excerpt<(String, Unusable)>,
    Excerpt<Subject>
);
public!(Failure, Invisible, OptionalKernelFeature, Reject);

impl<T: Conceal> Conceal for Option<T> {
    fn conceal(&mut self) {
        if let Some(value) = self {
            value.conceal();
        }
    }
}
