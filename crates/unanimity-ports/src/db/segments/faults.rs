//! Lets tests fail each file operation of a log. Other builds have no code for this.

use std::io;

/// Called before a file operation.
#[cfg_attr(not(test), expect(clippy::unnecessary_wraps, reason = "it fails in tests"))]
pub(super) fn check() -> io::Result<()> {
    #[cfg(test)]
    injected::count()?;
    Ok(())
}

#[cfg(test)]
pub(super) mod injected {
    use std::cell::RefCell;
    use std::fs::File;
    use std::io;
    use std::ops::Range;

    use crate::base::simulated;

    /// More operations than this in one plan are an endless loop.
    const OPERATIONS_MAX: usize = 2_000;

    struct Plan {
        failing: Range<usize>,
        done: usize,
    }

    thread_local! {
        static PLAN: RefCell<Option<Plan>> = const { RefCell::new(None) };
    }

    /// Fails this thread's operations with these numbers, counted from now.
    pub(crate) fn fail(failing: Range<usize>) {
        PLAN.set(Some(Plan { failing, done: 0 }));
    }

    /// Whether an operation has failed since [`fail`].
    pub(crate) fn has_failed() -> bool {
        PLAN.with_borrow(|plan| {
            plan.as_ref().is_some_and(|it| !it.failing.is_empty() && it.done > it.failing.start)
        })
    }

    pub(super) fn count() -> io::Result<()> {
        PLAN.with_borrow_mut(|plan| {
            let Some(plan) = plan else { return Ok(()) };
            let fails = plan.failing.contains(&plan.done);
            plan.done += 1;
            assert!(plan.done < OPERATIONS_MAX, "the log does not stop accessing its files");
            if fails { Err(io::Error::other("injected fault")) } else { Ok(()) }
        })
    }

    /// Called before a write. The first one that fails writes a random prefix.
    pub(crate) fn tear(file: &File, at: u64, bytes: &[u8]) -> io::Result<()> {
        let is_first = !has_failed();
        let counted = count();
        if counted.is_err() && is_first {
            let mut random = [0; 2];
            simulated::fill(&mut random);
            let length = usize::from(u16::from_le_bytes(random)) % (bytes.len() + 1);
            simulated::write(file, at, &bytes[..length]).transpose()?;
        }
        counted
    }
}
