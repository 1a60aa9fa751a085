//! Structs that are read from a dict of settings, which Python has checked.
//!
//! They do not derive `FromPyObject`, whose code has the locks that `once` avoids.

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;

/// Declares structs whose fields are extracted from the items with the same names.
macro_rules! settings {
    ($(
        $(#[$doc:meta])*
        struct $name:ident { $($(#[$about:meta])* $field:ident: $kind:ty,)* }
    )*) => {$(
        $(#[$doc])*
        struct $name { $($(#[$about])* $field: $kind,)* }

        impl FromPyObject<'_, '_> for $name {
            type Error = PyErr;

            fn extract(given: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
                Ok(Self { $($field: $crate::settings::item(&given, stringify!($field))?,)* })
            }
        }
    )*};
}
pub(crate) use settings;

/// One setting. The error names it.
pub(crate) fn item<'py, T: FromPyObjectOwned<'py>>(
    settings: &Bound<'py, PyAny>,
    name: &str,
) -> PyResult<T> {
    settings.get_item(name)?.extract::<T>().map_err(|error| {
        let error: PyErr = error.into();
        PyTypeError::new_err(format!("the setting {name} is invalid: {error}"))
    })
}
