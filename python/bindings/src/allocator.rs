//! The global allocator: mimalloc, called in its fastest way.
//!
//! A request is allocated on the loop's thread and freed on the journal's. An allocator that is
//! good at such frees saves a third of the journal's time. Huge pages are off: they cost 7 MiB more
//! in an idle process and 25 MiB under load, for no measurable speed. The `mimalloc` crate's own
//! type is not used, because it asks for every block as an aligned one; mimalloc then takes a slow
//! path and returns more than was asked for, unless the size is a power of two. Invariants: a
//! block is aligned as its layout says; a thread that starts in a forked child can allocate.

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys::{
    mi_free, mi_malloc, mi_malloc_aligned, mi_realloc_aligned, mi_zalloc, mi_zalloc_aligned,
};

/// How every block is aligned that is at least as large (`MI_MAX_ALIGN_SIZE`).
const ALIGNMENT: usize = 16;

pub(crate) struct Allocator;

/// Has every fork hold the allocator's list of threads, which a thread that starts or ends at that
/// moment would leave locked in the child.
///
/// Call it before any other handler is registered. It then locks last and unlocks first, so the
/// others can allocate, and can wait for threads that do.
#[cfg(unix)]
pub(crate) fn protect_from_forks() {
    unsafe extern "C" {
        fn unanimity_lock_allocator();
        fn unanimity_unlock_allocator();
    }
    extern "C" fn lock() {
        // SAFETY: no thread forks from within the allocator, so this one does not have the lock.
        unsafe { unanimity_lock_allocator() }
    }
    extern "C" fn unlock() {
        // SAFETY: this thread has the lock, or is the copy of the one that had it.
        unsafe { unanimity_unlock_allocator() }
    }
    // A second pair of handlers would wait for the first.
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| unanimity::db::process::at_fork(lock, unlock, unlock));
}

/// Whether any block of that size is aligned well enough.
const fn is_plain(layout: Layout) -> bool {
    layout.align() <= ALIGNMENT && layout.align() <= layout.size()
}

// SAFETY: blocks come from one allocator and go back to it, aligned as asked, or are null.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: both take any size and any power of two.
        unsafe {
            if is_plain(layout) {
                mi_malloc(layout.size()).cast()
            } else {
                mi_malloc_aligned(layout.size(), layout.align()).cast()
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as for `alloc`.
        unsafe {
            if is_plain(layout) {
                mi_zalloc(layout.size()).cast()
            } else {
                mi_zalloc_aligned(layout.size(), layout.align()).cast()
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, _layout: Layout) {
        // SAFETY: the caller had the block from here.
        unsafe { mi_free(block.cast()) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller had the block from here, with this layout.
        unsafe { mi_realloc_aligned(block.cast(), size, layout.align()).cast() }
    }
}
