//! Positions in the guard's lists. Each list has a type of its own, so that they can't be confused.

use std::ops::{Index, IndexMut, Range};

macro_rules! index_type {
    ($(#[$description:meta])* $name:ident) => {
        $(#[$description])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub struct $name(pub usize);

        impl $name {
            /// The index of each item of a list, in ascending order.
            pub fn all<T>(list: &[T]) -> impl Iterator<Item = Self> + Clone + use<T> {
                (0..list.len()).map(Self)
            }

            /// The items of a list with their positions.
            pub fn enumerate<I: IntoIterator>(list: I) -> impl Iterator<Item = (Self, I::Item)> {
                (0..).map(Self).zip(list)
            }
        }

        impl<T> Index<$name> for [T] {
            type Output = T;

            fn index(&self, index: $name) -> &T {
                &self[index.0]
            }
        }

        impl<T> Index<$name> for Vec<T> {
            type Output = T;

            fn index(&self, index: $name) -> &T {
                &self[index.0]
            }
        }

        impl<T> IndexMut<$name> for Vec<T> {
            fn index_mut(&mut self, index: $name) -> &mut T {
                &mut self[index.0]
            }
        }
    };
}

index_type! {
    /// The position of a VIP in [`Guard::vips`](super::Guard::vips).
    VipIndex
}

index_type! {
    /// The position of an interface among those of the guard. It is not the kernel's `ifindex`.
    InterfaceIndex
}

/// A range of indices into the list of one VIP's addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressRange(pub Range<usize>);
