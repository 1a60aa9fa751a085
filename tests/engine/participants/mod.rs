//! The duties that all built-in stores share: steps, and prepared work that survives a kill.

mod kill_test;
mod step_history_test;
mod step_kill_test;
mod step_subject_test;
mod step_test;
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../../crates/unanimity-ports/src/participants/test_kit.rs"]
mod test_kit;

use std::sync::Arc;
use std::time::Duration;

use unanimity::model::ids::ClusterId;
use unanimity::model::outcome::{Acknowledgement, Vote};
use unanimity::model::request::CoordinationType;
use unanimity::model::step::{StepAnswer, StepResults, Work};
use unanimity::model::value::Value;
use unanimity::participants::*;

use crate::support::seed::seed;
use crate::support::{mariadb as mariadb_server_test, redis as redis_server_test, store_groups};
