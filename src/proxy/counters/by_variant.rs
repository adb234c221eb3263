//! A count for each variant of an enum.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use strum::VariantArray;

/// A count for each of the `N` variants of `E`, in their order. In JSON it is an object with the
/// variants' names, of which a reader ignores those that it doesn't know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counts<E, const N: usize>([u64; N], PhantomData<E>);

impl<E: VariantArray + Copy + Into<&'static str>, const N: usize> Counts<E, N> {
    /// Each count with the name of its variant.
    pub fn named(&self) -> impl Iterator<Item = (&'static str, u64)> + use<E, N> {
        E::VARIANTS
            .iter()
            .map(|variant| (*variant).into())
            .zip(self.0)
    }
}

impl<E, const N: usize> Default for Counts<E, N> {
    fn default() -> Self {
        Self([0; N], PhantomData)
    }
}

impl<E, const N: usize> Deref for Counts<E, N> {
    type Target = [u64];

    fn deref(&self) -> &[u64] {
        &self.0
    }
}

impl<E, const N: usize> DerefMut for Counts<E, N> {
    fn deref_mut(&mut self) -> &mut [u64] {
        &mut self.0
    }
}

impl<E: VariantArray + Copy + Into<&'static str>, const N: usize> Serialize for Counts<E, N> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.named())
    }
}

impl<'de, E: VariantArray + Copy + Into<&'static str>, const N: usize> Deserialize<'de>
    for Counts<E, N>
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let by_name = BTreeMap::<String, u64>::deserialize(deserializer)?;
        let count = |index: usize| {
            by_name
                .get(E::VARIANTS[index].into())
                .map_or(0, |count| *count)
        };
        Ok(Self(std::array::from_fn(count), PhantomData))
    }
}
