//! Python objects that are looked up once and then cached in a `static`.
//!
//! pyo3's `PyOnceLock`, which its `intern!` also uses, lets other threads run while it is locked.
//! If one of them forks, the cell stays locked in the child, which hangs on its first use.
//!
//! Invariant: a cell is locked only while a finished value is being moved into it, and the thread
//! holds the GIL throughout, so no other Python thread can fork at that point.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use pyo3::prelude::*;
use pyo3::types::PyString;

/// How many times the process has imported this module. Each import comes with new Python classes,
/// whether it is in another interpreter, or follows a tool's removal of entries from `sys.modules`.
static IMPORTS: AtomicUsize = AtomicUsize::new(0);
const IMPORT_NUMBER: &str = "_IMPORT_NUMBER";

/// Gives the module that is being imported a separate value in every cell.
pub(crate) fn begin_import(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.setattr(IMPORT_NUMBER, IMPORTS.fetch_add(1, Ordering::Relaxed))
}

/// The number of the import that the calling interpreter has in `sys.modules`, or else the latest.
#[cold]
fn current_import(py: Python<'_>, latest: usize) -> usize {
    let number = || -> PyResult<usize> {
        let module = py.import("sys")?.getattr("modules")?.get_item("unanimity._engine")?;
        module.getattr(IMPORT_NUMBER)?.extract()
    };
    number().unwrap_or(latest)
}

/// A value that is set once for each import. Racing threads each create one, and the first wins.
pub(crate) struct OnceCell<T> {
    value: OnceLock<T>,
    next_import: OnceLock<Box<Self>>,
}

impl<T> OnceCell<T> {
    pub(crate) const fn new() -> Self {
        Self { value: OnceLock::new(), next_import: OnceLock::new() }
    }

    /// Returns the value, initializing it with `make` if necessary.
    #[inline]
    pub(crate) fn get_or_try_init(
        &self,
        py: Python<'_>,
        make: impl FnOnce() -> PyResult<T>,
    ) -> PyResult<&T> {
        let mut cell = self;
        if let latest @ 1.. = IMPORTS.load(Ordering::Relaxed).saturating_sub(1) {
            for _ in 0..current_import(py, latest) {
                cell = cell.next_import.get_or_init(|| Box::new(Self::new()));
            }
        }
        if let Some(value) = cell.value.get() {
            return Ok(value);
        }
        // A value that loses the race is dropped outside the lock.
        let _ = cell.value.set(make()?);
        Ok(cell.value.get().expect("it was set"))
    }
}

/// An interned string. See [`intern`].
pub(crate) struct Interned(OnceLock<Py<PyString>>);

impl Interned {
    pub(crate) const fn new() -> Self {
        Self(OnceLock::new())
    }

    #[inline]
    pub(crate) fn get<'py>(&self, py: Python<'py>, text: &str) -> &Bound<'py, PyString> {
        // Interning runs no Python code, so this thread keeps the GIL.
        self.0.get_or_init(|| PyString::intern(py, text).unbind()).bind(py)
    }
}

/// Returns the interned `str` for a literal, creating it only once.
macro_rules! intern {
    ($py:expr, $text:literal) => {{
        static TEXT: $crate::once::Interned = $crate::once::Interned::new();
        TEXT.get($py, $text)
    }};
}
pub(crate) use intern;

/// Initializes the cell that pyo3 itself fills the first time a class name is requested. Called
/// during module import, which a fork waits for.
pub(crate) fn fill_cells_of_pyo3(py: Python<'_>) -> PyResult<()> {
    py.get_type::<PyString>().name().map(drop)
}
