//! Tests of queues and schedules.
