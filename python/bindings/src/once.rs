//! Python objects that are looked up once and then kept in a `static`.
//!
//! pyo3's `PyOnceLock`, which its `intern!` uses too, lets other threads run while it is locked. If
//! one of them forks, the cell stays locked in the child, whose first use of it never returns.
//!
//! Invariant: a cell is locked only while a finished value is moved into it, and the thread has the
//! interpreter for all that time, so no other thread of Python forks meanwhile.

use std::sync::OnceLock;

use pyo3::prelude::*;
use pyo3::types::PyString;

/// A value that is set once. Threads that come together each make one, and the first one is kept.
pub(crate) struct OnceCell<T>(OnceLock<T>);

impl<T> OnceCell<T> {
    pub(crate) const fn new() -> Self {
        Self(OnceLock::new())
    }

    /// The value, which `make` returns if there is none yet.
    #[inline]
    pub(crate) fn get_or_try_init(
        &self,
        _: Python<'_>,
        make: impl FnOnce() -> PyResult<T>,
    ) -> PyResult<&T> {
        if let Some(value) = self.0.get() {
            return Ok(value);
        }
        // A value that comes too late is dropped outside of the lock.
        let _ = self.0.set(make()?);
        Ok(self.0.get().expect("it was set"))
    }
}

/// An interned text; see [`intern`].
pub(crate) struct Interned(OnceLock<Py<PyString>>);

impl Interned {
    pub(crate) const fn new() -> Self {
        Self(OnceLock::new())
    }

    #[inline]
    pub(crate) fn get<'py>(&self, py: Python<'py>, text: &str) -> &Bound<'py, PyString> {
        // Interning runs no Python code, so this thread keeps the interpreter.
        self.0.get_or_init(|| PyString::intern(py, text).unbind()).bind(py)
    }
}

/// The interned `str` of a literal, which is made once.
macro_rules! intern {
    ($py:expr, $text:literal) => {{
        static TEXT: $crate::once::Interned = $crate::once::Interned::new();
        TEXT.get($py, $text)
    }};
}
pub(crate) use intern;

/// Makes the first use of the cell that pyo3 itself fills when the name of a class is asked for.
/// Called during the import of the module, for which a fork waits.
pub(crate) fn fill_cells_of_pyo3(py: Python<'_>) -> PyResult<()> {
    py.get_type::<PyString>().name().map(drop)
}
