//! The tunnel between the nodes, for VIPs with `announce = "route"`.

/// The tunnel's UDP port.
pub const PORT: u16 = 7782;
