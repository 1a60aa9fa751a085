//! The list of claims that every journal must satisfy.

/// Generates a test for each claim on the given backend. `alone` omits the claims that need a
/// second process or a file.
macro_rules! claims {
    (alone $backend:expr) => {
        claims! { $backend => claims:
            answers_come_in_the_order_of_the_appends,
            the_first_begin_stands_and_a_later_one_is_told_it,
            a_begin_is_recognized_only_by_the_token_of_its_submission,
            the_first_decision_stands_also_within_one_batch,
            a_decision_on_a_finished_coordination_is_told_the_standing_one,
            a_record_without_a_begin_is_refused,
            a_deposed_owner_is_told_so,
            several_coordinations_are_found_at_once_open_or_not,
            everything_comes_back_from_the_tables_as_it_was_in_memory,
            history_filters_and_lists_the_latest_first,
            open_requests_are_listed_newest_first,
            unknown_ids_are_those_that_never_began,
            a_reader_is_told_what_was_delivered_meanwhile,
            retention_removes_what_ended_long_ago_and_never_what_is_open
        }
        claims! { $backend => stream_claims:
            versions_and_positions_have_no_gap_whether_or_not_the_tables_know_them,
            an_expected_version_that_is_not_met_says_both_and_nothing_of_the_request_stands,
            only_the_first_event_of_a_stream_in_a_request_is_held_against_the_streams_version,
            one_batch_is_judged_in_its_order,
            a_begin_with_events_is_decided_and_told_again_as_it_stands,
            events_outlive_the_coordination_that_appended_them,
            the_latest_snapshot_is_kept_and_none_of_what_has_not_happened,
            a_restarted_projection_is_noticed_by_its_generation,
            questions_to_a_closed_journal_are_answered_so,
            the_data_of_events_is_removed_and_the_events_stay
        }
        claims! { $backend => run_claims:
            batches_and_messages_are_numbered_without_gaps_and_read_back,
            a_run_is_suspended_or_sealed_only_when_it_has_read_its_messages,
            only_an_open_run_accepts_a_message,
            runs_are_listed_by_workflow_state_label_and_text_in_pages,
            a_removed_run_leaves_no_records_and_an_open_one_is_kept,
            a_run_drops_the_records_that_it_no_longer_keeps,
            retention_removes_only_the_calls_of_earlier_generations
        }
    };
    (all $backend:expr) => {
        claims!(alone $backend);
        claims! { $backend => claims:
            two_processes_agree_on_the_first_begin_and_the_first_decision,
            what_an_owner_left_open_is_adopted_when_it_is_gone_and_not_before,
            only_one_of_two_heirs_adopts,
            only_the_owner_of_a_run_begins_its_calls,
            a_record_of_a_removed_coordination_does_not_reach_a_new_one,
            a_deposed_owner_can_use_the_id_again_once_it_is_removed,
            lazy_and_accepted_records_reach_the_file,
            a_lazy_record_is_written_without_company,
            a_reader_is_told_what_another_process_delivers,
            a_closed_journal_refuses_and_its_file_opens_again
        }
        claims! { $backend => stream_claims:
            two_processes_count_as_one_whoever_brings_the_tables_up,
            a_projection_has_one_living_owner_and_its_place_outlives_it,
            a_follower_misses_no_event_whoever_commits_late
        }
        claims! { $backend => run_claims:
            a_suspended_run_is_adopted_when_it_is_due_or_has_a_message,
            a_run_that_an_earlier_release_has_suspended_still_wakes,
            concurrent_senders_share_one_inbox_and_its_owner_is_told,
            the_next_process_reads_the_run_and_its_former_owner_cannot_write,
            the_next_process_continues_the_numbers_of_dropped_records,
            every_process_is_told_of_a_published_value
        }
    };
    ($backend:expr => $module:ident: $($claim:ident),+) => {
        $(
            #[test]
            fn $claim() {
                $module::$claim(&$backend);
            }
        )+
    };
}
