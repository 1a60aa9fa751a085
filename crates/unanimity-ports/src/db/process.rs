//! Identifies this process, and detects whether another process on the same machine has exited.
//!
//! A process that is not known to have exited counts as running, and its session expires when its
//! heartbeats stop. Invariant: a process counts as exited only if this kernel has no process with
//! that id and start time in the same PID namespace.

use std::path::Path;

use crate::base::system;
pub use crate::base::system::{at_fork, machine};

/// Identifies this process by its id and start time.
pub fn process() -> String {
    let id = std::process::id();
    format!("{id} {}", system::start_of(id).ok().flatten().unwrap_or_default())
}

/// Formats a result of [`process`] for display.
pub fn label(process: &str, is_here: bool) -> Option<String> {
    let id: u32 = process.split_once(' ')?.0.parse().ok()?;
    let location = match is_here {
        // `unanimity doctor` matches on the suffix "is stopped".
        true if system::is_stopped(id) => "on this machine, which is stopped",
        true => "on this machine",
        false => "on another machine or in a container",
    };
    Some(format!("process {id} {location}"))
}

/// Describes the process that has locked this file, or returns `None` if it cannot be determined.
pub fn holder_of(file: &Path) -> Option<String> {
    let id = system::holder_of(&system::stat(file).ok()?)?;
    if id == std::process::id() {
        return Some("another part of this process".to_owned());
    }
    label(&format!("{id} "), true)
}

/// Whether the given process on this machine has exited.
pub fn has_ended(process: &str) -> bool {
    let Some((id, start)) = process.split_once(' ') else { return false };
    let Ok(id) = id.parse() else { return false };
    let now = system::start_of(id);
    !start.is_empty() && now.is_ok_and(|now| now.is_none_or(|now| now != start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_runs_has_not_ended_and_one_that_was_killed_has() {
        assert!(!has_ended(&process()));
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let name = format!("{} {}", child.id(), system::start_of(child.id()).unwrap().unwrap());
        assert!(!has_ended(&name));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(has_ended(&name));
        assert!(!has_ended("1 "), "what cannot be told is no proof");
    }
}
