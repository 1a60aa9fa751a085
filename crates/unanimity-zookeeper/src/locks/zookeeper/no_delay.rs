//! Sets `TCP_NODELAY` on the driver's connections, which the driver neither does nor offers.
//!
//! Without it, a request stays in the kernel until the previous one is acknowledged, so a pipelined
//! read costs a round trip of its own. The driver does not expose its socket, so this looks among
//! the process's descriptors. Invariant: a socket that is missed, or set by mistake, still works.

/// Sets the option on every socket of this process that is connected to one of these ports.
#[cfg(unix)]
pub(super) fn set_for(ports: &[u16]) {
    use std::mem::ManuallyDrop;
    use std::net::TcpStream;
    use std::os::fd::{FromRawFd as _, RawFd};

    let Ok(entries) = std::fs::read_dir("/dev/fd") else { return };
    for entry in entries.flatten() {
        let Ok(descriptor) = entry.file_name().to_string_lossy().parse::<RawFd>() else { continue };
        // SAFETY: the descriptor is never closed, read or written here. Both calls below fail
        // without an effect if it is closed, or is not a TCP socket.
        let socket = ManuallyDrop::new(unsafe { TcpStream::from_raw_fd(descriptor) });
        if socket.peer_addr().is_ok_and(|peer| ports.contains(&peer.port())) {
            let _ = socket.set_nodelay(true);
        }
    }
}

/// Does nothing, because a process cannot list its sockets on Windows.
#[cfg(not(unix))]
pub(super) fn set_for(_ports: &[u16]) {}
