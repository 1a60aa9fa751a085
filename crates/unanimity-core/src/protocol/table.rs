//! Macros for defining transition tables. Each machine's table is in its `rules.rs`.
//!
//! Invariant: the state changes only by applying a rule in one of its `from` states.

use std::fmt;

/// A row of a transition table.
#[derive(Clone, Copy, Debug)]
pub struct Transition<R: 'static, S: 'static> {
    /// The rule's name.
    pub rule: R,
    /// The states in which the rule can be applied.
    pub from: &'static [S],
    /// The input.
    pub on: &'static str,
    /// An additional condition.
    pub when: &'static str,
    /// The next state, or `None` if the state does not change.
    pub to: Option<S>,
    /// The effects, in the order in which they must happen.
    pub does: &'static str,
}

/// Defines a table's states, each with a description.
macro_rules! states {
    ($(#[$about:meta])+ pub enum State { $($(#[$what:meta])+ $name:ident,)+ }) => {
        $(#[$about])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum State {
            $($(#[$what])+ $name,)+
        }

        impl State {
            /// The name used in tables and messages.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)+
                }
            }
        }
    };
}

/// Defines a table's rows for the `State` in the same module.
macro_rules! transitions {
    ($($name:ident: [$($from:ident),+] $on:literal, $when:literal => $to:tt, $does:literal;)+) => {
        /// One row of the table.
        pub type Transition = $crate::protocol::table::Transition<Rule, State>;

        /// The name of a row in the table.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum Rule {
            $(#[doc = $does] $name,)+
        }

        /// All rows, in the order of [`Rule`].
        pub const TRANSITIONS: &[Transition] = &[
            $(Transition {
                rule: Rule::$name,
                from: &[$(State::$from),+],
                on: $on,
                when: $when,
                to: $crate::protocol::table::transitions!(@to $to),
                does: $does,
            },)+
        ];

        impl Rule {
            /// This rule's row.
            pub fn row(self) -> &'static Transition {
                &TRANSITIONS[self as usize]
            }

            /// Returns the next state. This is the only place where states change. Panics if the
            /// table does not allow the rule in `state`.
            pub fn after(self, state: State) -> State {
                let row = self.row();
                assert!(row.from.contains(&state), "{self:?} cannot be applied in state {state:?}");
                row.to.unwrap_or(state)
            }

            /// This rule's bit in the set of applied rules.
            pub fn bit(self) -> u64 {
                1 << self as u8
            }

            /// The rules in a bit set.
            pub fn of_bits(taken: u64) -> impl Iterator<Item = Self> {
                TRANSITIONS.iter().map(|row| row.rule).filter(move |rule| taken & rule.bit() != 0)
            }
        }
    };
    (@to same) => { None };
    (@to $to:ident) => { Some(State::$to) };
}

/// The rules and states that every machine has. Used by `lifecycle`.
pub(in crate::protocol) trait MachineRule: Copy + fmt::Debug + 'static {
    type State: Copy + PartialEq + fmt::Debug + 'static;
    const NEW: Self::State;
    const IGNORED: Self;

    fn after(self, state: Self::State) -> Self::State;
    fn bit(self) -> u64;
    fn is_possible_in(self, state: Self::State) -> bool;
    fn name_of(state: Self::State) -> &'static str;
}

/// The locking rules that every machine with locks has.
pub(in crate::protocol) trait LockingRule: MachineRule {
    const LOCKING: Self::State;
    const LOCK: Self;
    const LOCK_REFUSED: Self;
    const LOCK_TIMED_OUT: Self;
    const LOCK_GIVEN_UP: Self;
    const RESUMED_LOCK: Self;
    const LOCK_REFUSED_AGAIN: Self;
    const LOCK_AGAIN: Self;
}

/// Implements the traits above for the table in the same module.
/// Also gives the machine in the parent module the methods that all of them share.
macro_rules! machine_rules {
    ($machine:ident) => {
        impl super::$machine {
            /// The current state.
            pub fn state(&self) -> State {
                self.lifecycle.state
            }

            /// The rules that have been applied so far.
            pub fn rules_applied(&self) -> impl Iterator<Item = Rule> {
                Rule::of_bits(self.lifecycle.applied)
            }

            /// Responds to the caller with the current outcome, unless it has its response.
            pub(super) fn answer(&mut self, effects: &mut Vec<$crate::protocol::Effect>) {
                if self.lifecycle.respond_by.take().is_some() {
                    effects.push($crate::protocol::Effect::Answer(self.outcome()));
                }
            }
        }

        impl $crate::protocol::table::MachineRule for Rule {
            type State = State;
            const NEW: State = State::New;
            const IGNORED: Self = Self::Ignored;

            fn after(self, state: State) -> State {
                Self::after(self, state)
            }

            fn bit(self) -> u64 {
                Self::bit(self)
            }

            fn is_possible_in(self, state: State) -> bool {
                self.row().from.contains(&state)
            }

            fn name_of(state: State) -> &'static str {
                state.as_str()
            }
        }
    };
    ($machine:ident with locks) => {
        $crate::protocol::table::machine_rules!($machine);

        impl $crate::protocol::table::LockingRule for Rule {
            const LOCKING: State = State::Locking;
            const LOCK: Self = Self::Lock;
            const LOCK_REFUSED: Self = Self::LockRefused;
            const LOCK_TIMED_OUT: Self = Self::LockTimedOut;
            const LOCK_GIVEN_UP: Self = Self::LockGivenUp;
            const RESUMED_LOCK: Self = Self::ResumedLock;
            const LOCK_REFUSED_AGAIN: Self = Self::LockRefusedAgain;
            const LOCK_AGAIN: Self = Self::LockAgain;
        }
    };
}

pub(in crate::protocol) use {machine_rules, states, transitions};
