//! The global allocator: mimalloc, called through its fast path.
//!
//! A request is allocated on the event loop's thread and freed on the journal's. An allocator that
//! handles such cross-thread frees well saves a third of the journal's time. Huge pages are
//! disabled, because they cost an extra 7 MiB in an idle process and 25 MiB under load, with no
//! measurable speedup. The `mimalloc` crate's allocator type is not used because it requests every
//! block as aligned. That makes mimalloc take a slow path and over-allocate, unless the size is a
//! power of two. Invariant: a block is aligned as its layout requires.

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys::{
    mi_free, mi_malloc, mi_malloc_aligned, mi_realloc_aligned, mi_zalloc, mi_zalloc_aligned,
};

/// The guaranteed alignment of every block of at least this size (`MI_MAX_ALIGN_SIZE`).
const ALIGNMENT: usize = 16;

pub(crate) struct Allocator;

/// Whether every block of this size is sufficiently aligned.
const fn is_plain(layout: Layout) -> bool {
    layout.align() <= ALIGNMENT && layout.align() <= layout.size()
}

// SAFETY: blocks are allocated and freed by the same allocator, and are either aligned as requested
// or null.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: both functions accept any size and any power-of-two alignment.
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
        // SAFETY: the caller got the block from this allocator.
        unsafe { mi_free(block.cast()) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller got the block from this allocator, with this layout.
        unsafe { mi_realloc_aligned(block.cast(), size, layout.align()).cast() }
    }
}
