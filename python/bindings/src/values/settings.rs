//! Structs that are read from a settings dict that Python has already validated.
//!
//! They do not derive `FromPyObject`, because the generated code uses the locks that `once` avoids.

use std::time::Duration;

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;

use crate::errors;

/// Declares structs whose fields are extracted from the dict items of the same name.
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
                use $crate::values::settings::item;
                Ok(Self { $($field: item(&given, stringify!($field))?,)* })
            }
        }
    )*};
}
pub(crate) use settings;

/// Extracts one setting, naming it in any error.
pub(crate) fn item<'py, T: FromPyObjectOwned<'py>>(
    settings: &Bound<'py, PyAny>,
    name: &str,
) -> PyResult<T> {
    settings.get_item(name)?.extract::<T>().map_err(|error| {
        let error: PyErr = error.into();
        PyTypeError::new_err(format!("invalid setting {name}: {error}"))
    })
}

/// Converts seconds that Python has already validated.
pub(crate) fn time(py: Python<'_>, seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds).map_err(|error| errors::config(py, error))
}
