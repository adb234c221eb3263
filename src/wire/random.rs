//! Random bytes.

use rustix::rand::{GetRandomFlags, getrandom};

/// Random bytes from the kernel, for incarnations and cookies.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    let length =
        getrandom(&mut bytes, GetRandomFlags::empty()).expect("Linux has getrandom(2) since 3.17");
    debug_assert_eq!(length, N);
    bytes
}
