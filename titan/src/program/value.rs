//! Converts Rust values into the input values of a task.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// A type that can be used as the input value of a task.
pub trait Value {
    /// Converts `self` to the byte strings that replace the command's placeholders.
    fn into_values(self) -> Vec<Vec<u8>>;
}

impl Value for OsString {
    fn into_values(self) -> Vec<Vec<u8>> {
        vec![self.into_vec()]
    }
}

impl Value for PathBuf {
    fn into_values(self) -> Vec<Vec<u8>> {
        self.into_os_string().into_values()
    }
}

/// Implements [`Value`] for types that implement `Display`.
macro_rules! impl_value_via_to_string {
    ($($type:ty),*) => {$(
        impl Value for $type {
            fn into_values(self) -> Vec<Vec<u8>> {
                vec![self.to_string().into_bytes()]
            }
        }
    )*};
}

impl_value_via_to_string!(&str, String, i32, i64, u32, u64, usize, f32, f64);

/// Multiple values for one task, available as `{1}`, `{2}` and so on.
impl<V: Value> Value for Vec<V> {
    fn into_values(self) -> Vec<Vec<u8>> {
        self.into_iter().flat_map(V::into_values).collect()
    }
}

/// A fixed number of values for one task, available as `{1}`, `{2}` and so on.
impl<V: Value, const N: usize> Value for [V; N] {
    fn into_values(self) -> Vec<Vec<u8>> {
        self.into_iter().flat_map(V::into_values).collect()
    }
}
