//! Gives a simulated thread its run's random numbers, wherever they are requested.
//!
//! On Linux, hashed collections and tokio's `select!` take their random seeds from the C library's
//! `getrandom`, which this file replaces in a test program.

use std::fs::File;
use std::io;

use crate::base::simulated::fill;

/// Replaces the C library's function, so that a simulated thread gets its run's random numbers.
///
/// # Safety
/// `buffer` must have room for `length` bytes, as with the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    if length == 0 {
        return 0;
    }
    // SAFETY: the caller guarantees the length, and exclusive access to the bytes.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer, length) };
    if !fill(bytes) && File::open("/dev/urandom").and_then(|file| read(file, bytes)).is_err() {
        return -1;
    }
    isize::try_from(length).unwrap_or(-1)
}

fn read(mut file: File, bytes: &mut [u8]) -> io::Result<()> {
    io::Read::read_exact(&mut file, bytes)
}
