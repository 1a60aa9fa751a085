//! Wakes an event loop by making a file descriptor readable.
//!
//! This is an eventfd on Linux, and one end of a socket pair elsewhere. Invariants: `send` never
//! blocks and does not need the interpreter. Signals sent before the loop wakes are coalesced into
//! one.

#[cfg(target_os = "linux")]
pub(crate) use eventfd::WakeSignal;
#[cfg(not(target_os = "linux"))]
pub(crate) use sockets::WakeSignal;

#[cfg(target_os = "linux")]
mod eventfd {
    use std::io;

    use rustix::event::{EventfdFlags, eventfd};
    use rustix::fd::{AsRawFd, OwnedFd};

    pub(crate) struct WakeSignal(OwnedFd);

    impl WakeSignal {
        pub(crate) fn new() -> io::Result<Self> {
            Ok(Self(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?))
        }

        pub(crate) fn fileno(&self) -> i32 {
            self.0.as_raw_fd()
        }

        pub(crate) fn send(&self) {
            // An error means that a signal is already pending, or that the loop has closed.
            let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
        }

        /// Clears all signals.
        pub(crate) fn clear(&self) {
            let _ = rustix::io::read(&self.0, &mut [0_u8; 8]);
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod sockets {
    use std::io::{self, Read, Write};
    #[cfg(windows)]
    use std::net::{Ipv4Addr, TcpListener, TcpStream as Socket};
    #[cfg(unix)]
    use std::os::fd::AsRawFd;
    #[cfg(unix)]
    use std::os::unix::net::UnixStream as Socket;
    #[cfg(windows)]
    use std::os::windows::io::AsRawSocket;

    pub(crate) struct WakeSignal {
        /// The end that the loop polls.
        watched: Socket,
        /// The end that signals are written to.
        sender: Socket,
    }

    impl WakeSignal {
        pub(crate) fn new() -> io::Result<Self> {
            let (watched, sender) = pair()?;
            watched.set_nonblocking(true)?;
            sender.set_nonblocking(true)?;
            Ok(Self { watched, sender })
        }

        #[cfg(unix)]
        pub(crate) fn fileno(&self) -> i32 {
            self.watched.as_raw_fd()
        }

        #[cfg(windows)]
        pub(crate) fn fileno(&self) -> i32 {
            // Windows guarantees that handle values fit in 32 bits.
            i32::try_from(self.watched.as_raw_socket()).unwrap_or(-1)
        }

        pub(crate) fn send(&self) {
            // An error means that a signal is already pending, or that the loop has closed.
            let _ = (&self.sender).write(&[1]);
        }

        /// Clears all signals.
        pub(crate) fn clear(&self) {
            let mut received = [0_u8; 512];
            while (&self.watched).read(&mut received).is_ok_and(|length| length == received.len()) {
            }
        }
    }

    #[cfg(unix)]
    fn pair() -> io::Result<(Socket, Socket)> {
        Socket::pair()
    }

    /// Windows has no `socketpair`, so connect two TCP sockets over loopback.
    #[cfg(windows)]
    fn pair() -> io::Result<(Socket, Socket)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let sender = Socket::connect(listener.local_addr()?)?;
        sender.set_nodelay(true)?;
        loop {
            let (watched, from) = listener.accept()?;
            // Another process on this machine may have connected first.
            if from == sender.local_addr()? {
                return Ok((watched, sender));
            }
        }
    }
}
