//! Replacement system calls for our copy of SQLite, which let it share a file safely with another
//! copy in the same process, such as Python's `sqlite3`.
//!
//! SQLite uses POSIX locks, which belong to the process. Two copies in one process do not see each
//! other's locks, and closing any descriptor of a file releases all of them. These system calls use
//! *open file description* (OFD) locks instead. Every copy sees such a lock, and it is only
//! released with its description.
//!
//! Invariants: all of our copy's locks on a file are held on one description, whichever descriptor
//! SQLite uses; a descriptor is closed only when the file has no locks, and is otherwise kept for
//! the next open; a forked child neither holds nor releases its parent's locks, has none of the
//! parent's files open or mapped, and shares nothing with the parent when it opens a file itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::{self, PipeReader};
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use libc::{c_char, c_int, c_short, c_void, dev_t, flock, ino_t, stat};
use rusqlite::ffi;

static FILES: Mutex<Files> = Mutex::new(Files::new());

/// The number of forks between the process that created this table and the current process.
static FORKS: AtomicU16 = AtomicU16::new(0);

/// How many idle files to try closing each time a file is opened or closed.
const CLOSE_BATCH: usize = 4;

/// A file's device and inode.
type FileId = (dev_t, ino_t);

#[derive(Clone, Copy)]
struct Descriptor {
    number: RawFd,
    is_writable: bool,
}

/// A file that our copy of SQLite has open, or closed while the file was locked.
struct OpenFile {
    /// The descriptor whose description holds all our locks.
    locking: Descriptor,
    /// The number of descriptors that SQLite is using.
    used: usize,
    /// Descriptors that SQLite has closed.
    idle: Vec<Descriptor>,
}

struct Files {
    open: BTreeMap<FileId, OpenFile>,
    /// The descriptors that SQLite is using.
    used: BTreeMap<RawFd, (FileId, Descriptor)>,
    /// Files that SQLite has closed but that are still open here.
    closed: VecDeque<FileId>,
    /// SQLite's file mappings: address and length.
    mapped: BTreeMap<usize, usize>,
    /// In a forked child, the descriptors of the parent's connections.
    inherited: BTreeSet<RawFd>,
    /// Replaces those descriptors in a forked child. Opened in advance, because opening it in the
    /// child could fail.
    replacement: Option<PipeReader>,
}

/// Where the locks of a descriptor are held.
enum Locking {
    /// On this descriptor.
    By(RawFd),
    /// In the parent process, from which the descriptor was inherited.
    Parent,
    /// On the descriptor itself, which is not tracked here.
    Itself,
}

fn files() -> MutexGuard<'static, Files> {
    // Poisoning is ignored, because every change is complete before anything can panic.
    FILES.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Files {
    const fn new() -> Self {
        Self {
            open: BTreeMap::new(),
            used: BTreeMap::new(),
            closed: VecDeque::new(),
            mapped: BTreeMap::new(),
            inherited: BTreeSet::new(),
            replacement: None,
        }
    }

    fn open(&mut self, path: &CStr, flags: c_int, mode: c_int) -> io::Result<RawFd> {
        self.close_some();
        let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
        if flags & libc::O_EXCL == 0
            && let Some(number) = self.reuse(path, writes)
        {
            return Ok(number);
        }
        let opened = open_to_lock(path, flags, mode)?;
        let found = status_of(opened.number)?;
        if found.st_mode & libc::S_IFMT == libc::S_IFREG {
            let id = (found.st_dev, found.st_ino);
            let new = || OpenFile { locking: opened, used: 0, idle: Vec::new() };
            self.open.entry(id).or_insert_with(new).used += 1;
            self.used.insert(opened.number, (id, opened));
        }
        Ok(opened.number)
    }

    /// Reuses a descriptor of this file that SQLite has closed.
    fn reuse(&mut self, path: &CStr, writes: bool) -> Option<RawFd> {
        if self.open.is_empty() {
            return None;
        }
        let found = status_at(path).ok()?;
        let id = (found.st_dev, found.st_ino);
        let file = self.open.get_mut(&id)?;
        let index = file.idle.iter().position(|idle| idle.is_writable || !writes)?;
        let descriptor = file.idle.swap_remove(index);
        file.used += 1;
        self.used.insert(descriptor.number, (id, descriptor));
        Some(descriptor.number)
    }

    fn close(&mut self, number: RawFd) -> io::Result<()> {
        let Some((id, descriptor)) = self.used.remove(&number) else {
            self.inherited.remove(&number);
            return close(number);
        };
        if let Some(file) = self.open.get_mut(&id) {
            file.idle.push(descriptor);
            file.used -= 1;
            if file.used == 0 && !self.close_file(id) {
                self.closed.push_back(id);
            }
        }
        self.close_some();
        Ok(())
    }

    /// Closes files that had to stay open, if they are no longer locked.
    fn close_some(&mut self) {
        for _ in 0..self.closed.len().min(CLOSE_BATCH) {
            let Some(id) = self.closed.pop_front() else { return };
            // A file that is back in use is added to `closed` again when SQLite closes it.
            if self.open.get(&id).is_some_and(|file| file.used == 0) && !self.close_file(id) {
                self.closed.push_back(id);
            }
        }
    }

    /// Closes a file that SQLite no longer uses, unless it is locked. Closing it would release the
    /// locks of another copy in this process.
    fn close_file(&mut self, id: FileId) -> bool {
        let Some(file) = self.open.get(&id) else { return true };
        let locking = file.locking;
        if !is_free(locking) {
            // SQLite expects a close to release its own locks, so release them explicitly.
            let _ = lock(locking.number, libc::F_OFD_SETLK, &mut whole_file(libc::F_UNLCK));
            return false;
        }
        // `is_free` took a lock, so no other copy can lock the file until the last descriptor is
        // closed.
        let others = file.idle.iter().filter(|idle| idle.number != locking.number);
        for descriptor in others.chain([&locking]) {
            // The descriptor is closed even if this reports an error.
            let _ = close(descriptor.number);
        }
        self.open.remove(&id);
        true
    }

    fn locking(&self, number: RawFd) -> Locking {
        if let Some((id, _)) = self.used.get(&number)
            && let Some(file) = self.open.get(id)
        {
            return Locking::By(file.locking.number);
        }
        if self.inherited.contains(&number) { Locking::Parent } else { Locking::Itself }
    }

    /// In a forked child, closes the copies of the parent's files.
    fn release_inherited(&mut self) {
        let used = std::mem::take(&mut self.used);
        for file in std::mem::take(&mut self.open).into_values() {
            for idle in file.idle {
                // An OFD lock lasts until every process has closed the description.
                let _ = close(idle.number);
            }
        }
        self.closed.clear();
        for (address, length) in std::mem::take(&mut self.mapped) {
            replace_with_anonymous_memory(address, length);
        }
        self.inherited.extend(used.into_keys());
        let Some(replacement) = &self.replacement else { return };
        for number in &self.inherited {
            // Replace rather than close, because the parent's connections still exist in this
            // process and may be closed later.
            // SAFETY: no code uses the replaced descriptor any more.
            let replaced = unsafe { libc::dup2(replacement.as_raw_fd(), *number) };
            if replaced >= 0 {
                // SAFETY: as above.
                unsafe { libc::fcntl(replaced, libc::F_SETFD, libc::FD_CLOEXEC) };
            }
        }
    }
}

/// Replaces a file mapping with private memory. The mapping would keep the file open and locked
/// after its last descriptor is closed. Simply unmapping it would crash this process when it closes
/// an inherited connection.
fn replace_with_anonymous_memory(address: usize, length: usize) {
    let address = std::ptr::with_exposed_provenance_mut(address);
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    let kind = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: SQLite mapped this memory and has not unmapped it, and there are no other threads.
    let replaced = unsafe { libc::mmap(address, length, protection, kind, -1, 0) };
    debug_assert_ne!(replaced, libc::MAP_FAILED, "{}", io::Error::last_os_error());
}

/// Opens a file, with write access if permitted, because [`is_free`] needs an exclusive lock.
fn open_to_lock(path: &CStr, flags: c_int, mode: c_int) -> io::Result<Descriptor> {
    // SAFETY: the path is a valid C string.
    let open = |flags| checked(unsafe { libc::open(path.as_ptr(), flags, mode) });
    let is_writable = flags & libc::O_ACCMODE != libc::O_RDONLY;
    // SQLite opens folders and devices without this flag.
    if !is_writable
        && flags & libc::O_NOFOLLOW != 0
        && let Ok(number) = open(flags & !libc::O_ACCMODE | libc::O_RDWR)
    {
        return Ok(Descriptor { number, is_writable: true });
    }
    open(flags).map(|number| Descriptor { number, is_writable })
}

/// Whether the file is unlocked. If it is writable, this also locks it, so that no other copy can.
fn is_free(locking: Descriptor) -> bool {
    let mut all = whole_file(libc::F_WRLCK);
    if locking.is_writable {
        return lock(locking.number, libc::F_OFD_SETLK, &mut all).is_ok();
    }
    lock(locking.number, libc::F_OFD_GETLK, &mut all).is_ok()
        && c_int::from(all.l_type) == c_int::from(libc::F_UNLCK)
}

/// A lock on the entire file.
fn whole_file(kind: impl Into<c_int>) -> flock {
    // SAFETY: the struct contains only integers.
    let mut all: flock = unsafe { std::mem::zeroed() };
    // The lock types and `SEEK_*` values are small constants, which the system stores in a short.
    let short = |number: c_int| c_short::try_from(number).expect("a small constant fits");
    (all.l_type, all.l_whence) = (short(kind.into()), short(libc::SEEK_SET));
    all
}

fn lock(number: RawFd, command: c_int, lock: &mut flock) -> io::Result<()> {
    // OFD locks require this, and SQLite leaves it uninitialized.
    lock.l_pid = 0;
    // SAFETY: these commands take a pointer to an `flock`.
    checked(unsafe { libc::fcntl(number, command, std::ptr::from_mut(lock)) }).map(drop)
}

fn close(number: RawFd) -> io::Result<()> {
    // SAFETY: the caller owns the descriptor.
    checked(unsafe { libc::close(number) }).map(drop)
}

fn status_of(number: RawFd) -> io::Result<stat> {
    // SAFETY: the struct contains only integers, and the call fills it in.
    let mut found: stat = unsafe { std::mem::zeroed() };
    // SAFETY: as above.
    checked(unsafe { libc::fstat(number, &raw mut found) })?;
    Ok(found)
}

fn status_at(path: &CStr) -> io::Result<stat> {
    // SAFETY: the struct contains only integers, and the call fills it in.
    let mut found: stat = unsafe { std::mem::zeroed() };
    // SAFETY: as above, and the path is a valid C string.
    checked(unsafe { libc::stat(path.as_ptr(), &raw mut found) })?;
    Ok(found)
}

fn checked(c_result: c_int) -> io::Result<c_int> {
    if c_result < 0 { Err(io::Error::last_os_error()) } else { Ok(c_result) }
}

/// Whether another process, or another copy of SQLite in this process, has a connection to this
/// file. True if that cannot be determined.
pub(super) fn is_shared(file: &Path) -> bool {
    let files = files();
    let status = CString::new(file.as_os_str().as_bytes()).ok().and_then(|it| status_at(&it).ok());
    let open = status.and_then(|found| files.open.get(&(found.st_dev, found.st_ino)));
    // Every connection holds a lock on the file from its first read onward.
    let mut all = whole_file(libc::F_WRLCK);
    open.is_none_or(|open| {
        lock(open.locking.number, libc::F_OFD_GETLK, &mut all).is_err()
            || c_int::from(all.l_type) != c_int::from(libc::F_UNLCK)
    })
}

/// Whether it is certain that this file has only one connection, in any process.
pub(super) fn is_opened_once(file: &Path) -> bool {
    let status = CString::new(file.as_os_str().as_bytes()).ok().and_then(|it| status_at(&it).ok());
    let used = status.and_then(|it| files().open.get(&(it.st_dev, it.st_ino)).map(|it| it.used));
    used == Some(1) && !is_shared(file)
}

/// A SQLite file opened to inspect its raw bytes. Closing it does not release any locks.
pub(super) struct InspectedFile(ManuallyDrop<File>);

impl InspectedFile {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let path = CString::new(path.canonicalize()?.as_os_str().as_bytes())?;
        let flags = libc::O_RDONLY | libc::O_CLOEXEC | libc::O_NOFOLLOW;
        let number = files().open(&path, flags, 0)?;
        // SAFETY: the descriptor was just opened, and only this type closes it.
        Ok(Self(ManuallyDrop::new(unsafe { File::from_raw_fd(number) })))
    }
}

impl Deref for InspectedFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for InspectedFile {
    fn drop(&mut self) {
        // The descriptor is closed even if this reports an error.
        let _ = files().close(self.0.as_raw_fd());
    }
}

/// A guard that the forking thread holds, so that no file is opened or closed during the fork.
pub(super) struct Fork(MutexGuard<'static, Files>);

pub(super) fn before_fork() -> Fork {
    Fork(files())
}

impl Fork {
    pub(super) fn in_child(mut self) {
        FORKS.fetch_add(1, Ordering::Relaxed);
        self.0.release_inherited();
    }
}

/// Installs these system calls in SQLite. On systems without OFD locks, SQLite keeps its default
/// calls, along with their hazard.
pub(super) fn install() {
    let Ok(pipe) = io::pipe() else { return };
    files().replacement = Some(pipe.0);
    if !is_variadic_abi_compatible() || !has_ofd_locks() {
        return;
    }
    // SAFETY: SQLite is initialized and has no open files. It calls each replacement with the
    // arguments that the function declares.
    unsafe {
        let vfs = ffi::sqlite3_vfs_find(std::ptr::null());
        let Some(set) = vfs.as_ref().and_then(|vfs| vfs.xSetSystemCall) else { return };
        let calls: [(&CStr, *const ()); 7] = [
            (c"open", open_call as *const ()),
            (c"close", close_call as *const ()),
            (c"fcntl", fcntl_call as *const ()),
            (c"fstat", fstat_call as *const ()),
            (c"stat", stat_call as *const ()),
            (c"mmap", mmap_call as *const ()),
            (c"munmap", munmap_call as *const ()),
        ];
        for (name, call) in calls {
            let call = std::mem::transmute::<*const (), ffi::sqlite3_syscall_ptr>(call);
            set(vfs, name.as_ptr(), call);
        }
    }
}

/// Probes for OFD locks, because a sandbox may lack them even if the kernel has them.
fn has_ofd_locks() -> bool {
    let file = std::env::current_exe().and_then(File::open).or_else(|_| File::open("/"));
    file.and_then(|file| lock(file.as_raw_fd(), libc::F_OFD_GETLK, &mut whole_file(libc::F_RDLCK)))
        .is_ok()
}

/// An `fcntl` command that no system defines, and its argument. They test the calling convention.
const PROBE: c_int = -17;
const PROBED: usize = 0x5e_ed;

/// Whether [`fcntl_call`] receives its argument correctly when it is called as C's variadic
/// `fcntl`.
fn is_variadic_abi_compatible() -> bool {
    type Variadic = unsafe extern "C" fn(c_int, c_int, ...) -> c_int;
    // SAFETY: this is how SQLite calls it. A probe dereferences nothing, even if its argument is
    // garbled.
    unsafe {
        let call = std::mem::transmute::<*const (), Variadic>(fcntl_call as *const ());
        call(0, PROBE, std::ptr::without_provenance::<c_void>(PROBED)) == 1
    }
}

fn c_result(result: io::Result<c_int>) -> c_int {
    result.unwrap_or_else(|error| {
        if let Some(code) = error.raw_os_error() {
            // SAFETY: `errno` is thread-local.
            unsafe { *errno() = code };
        }
        -1
    })
}

#[cfg(not(target_vendor = "apple"))]
use libc::__errno_location as errno;
#[cfg(target_vendor = "apple")]
use libc::__error as errno;

unsafe extern "C" fn open_call(path: *const c_char, flags: c_int, mode: c_int) -> c_int {
    // SAFETY: SQLite passes a valid C string.
    let path = unsafe { CStr::from_ptr(path) };
    c_result(files().open(path, flags, mode))
}

unsafe extern "C" fn close_call(number: c_int) -> c_int {
    c_result(files().close(number).map(|()| 0))
}

unsafe extern "C" fn fstat_call(number: c_int, found: *mut stat) -> c_int {
    // SAFETY: SQLite passes a struct to fill in.
    c_result(
        status_of(number)
            .map(|status| unsafe { found.write(with_fork_device(status)) })
            .map(|()| 0),
    )
}

unsafe extern "C" fn stat_call(path: *const c_char, found: *mut stat) -> c_int {
    // SAFETY: SQLite passes a valid C string and a struct to fill in.
    let status = status_at(unsafe { CStr::from_ptr(path) });
    // SAFETY: as above.
    c_result(status.map(|status| unsafe { found.write(with_fork_device(status)) }).map(|()| 0))
}

unsafe extern "C" fn mmap_call(
    address: *mut c_void,
    length: usize,
    protection: c_int,
    flags: c_int,
    number: c_int,
    offset: libc::off_t,
) -> *mut c_void {
    // Hold the lock across both steps, so that a forked child knows about every mapping.
    let mut files = files();
    // SAFETY: guaranteed by the caller.
    let mapped = unsafe { libc::mmap(address, length, protection, flags, number, offset) };
    if mapped != libc::MAP_FAILED {
        files.mapped.insert(mapped.expose_provenance(), length);
    }
    mapped
}

unsafe extern "C" fn munmap_call(address: *mut c_void, length: usize) -> c_int {
    let mut files = files();
    files.mapped.remove(&address.addr());
    // SAFETY: guaranteed by the caller.
    unsafe { libc::munmap(address, length) }
}

/// Alters the device number in a forked child. SQLite assumes that connections with the same device
/// and inode share locks, but inherited connections hold no locks in the child.
fn with_fork_device(mut status: stat) -> stat {
    // Use the highest bits, which no real device uses.
    status.st_dev ^= dev_t::from(FORKS.load(Ordering::Relaxed)) << (dev_t::BITS - 20);
    status
}

#[cfg(not(all(target_vendor = "apple", target_arch = "aarch64")))]
unsafe extern "C" fn fcntl_call(number: c_int, command: c_int, argument: *mut c_void) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { control(number, command, argument) }
}

/// On this platform, variadic arguments are passed on the stack, after the eight register
/// arguments.
#[cfg(all(target_vendor = "apple", target_arch = "aarch64"))]
#[allow(clippy::too_many_arguments)]
unsafe extern "C" fn fcntl_call(
    number: c_int,
    command: c_int,
    _: usize,
    _: usize,
    _: usize,
    _: usize,
    _: usize,
    _: usize,
    argument: *mut c_void,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { control(number, command, argument) }
}

/// `fcntl`, with OFD locks instead of process locks.
unsafe fn control(number: c_int, command: c_int, argument: *mut c_void) -> c_int {
    let ofd_command = match command {
        PROBE => return c_int::from(argument.addr() == PROBED),
        libc::F_SETLK => libc::F_OFD_SETLK,
        libc::F_SETLKW => libc::F_OFD_SETLKW,
        libc::F_GETLK => libc::F_OFD_GETLK,
        // SAFETY: the arguments are passed on unchanged.
        _ => return unsafe { libc::fcntl(number, command, argument) },
    };
    // The mutex is released before waiting for a file lock. SQLite never closes a file while
    // locking it.
    let locking = files().locking(number);
    // SAFETY: the argument of these commands points to an `flock`.
    let asked = unsafe { &mut *argument.cast::<flock>() };
    match locking {
        Locking::By(locking) => c_result(lock(locking, ofd_command, asked).map(|()| 0)),
        // SAFETY: the arguments are passed on unchanged.
        Locking::Itself => unsafe { libc::fcntl(number, command, argument) },
        Locking::Parent => {
            let is_unlocking = c_int::from(asked.l_type) == c_int::from(libc::F_UNLCK);
            if is_unlocking || command == libc::F_GETLK {
                return 0;
            }
            c_result(Err(io::Error::from_raw_os_error(libc::EAGAIN)))
        }
    }
}
