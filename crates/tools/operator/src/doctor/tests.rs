use herald_api::methods::operator::{Backup, ClusterHealth, ServerHealth};

use super::*;

const DAY: i64 = 24 * 3_600;

fn server(name: &str) -> ServerReport {
    ServerReport { name: name.to_owned(), ..ServerReport::default() }
}

fn with_backup(name: &str, backup: Backup) -> ServerReport {
    ServerReport { backup: Some(backup), ..server(name) }
}

/// Returns a backup saved at `last_success`, in milliseconds since the Unix epoch. 0 means never.
fn saved_at(last_success: u64) -> Backup {
    Backup { last_success, ..Backup::default() }
}

/// Returns the summary of `count` healthy voters and `other`.
fn voters(count: usize, other: Option<ServerHealth>) -> Summary {
    let voter = ServerHealth { is_voter: true, is_healthy: true, ..ServerHealth::default() };
    let mut servers = vec![voter; count];
    servers.extend(other);
    let health = ClusterHealth { servers, failure_tolerance: 1, ..ClusterHealth::default() };
    Summary { health: Some(health), ..Summary::default() }
}

/// Returns the status and the text of `finding`. Also asserts that it has a fix exactly if
/// something is wrong.
fn verdict(finding: Finding) -> String {
    let Finding { status, text, fix, .. } = finding;
    assert_eq!(fix.is_empty(), status == Status::Ok, "{text}");
    format!("{status}: {text}")
}

#[test]
fn list_names_five_items_and_counts_the_rest() {
    let up_to = |count: u32| list((1..=count).map(|number| number.to_string()));
    assert_eq!(up_to(0), None);
    assert_eq!(up_to(5).unwrap(), "1, 2, 3, 4, 5");
    assert_eq!(up_to(6).unwrap(), "1, 2, 3, 4, 5, 1 more");
}

#[test]
fn server_port_is_fine_only_if_there_are_servers_and_all_respond() {
    let up = server("s1");
    let down = ServerReport {
        address: "10.0.0.2:8300".to_owned(),
        error: "timeout".to_owned(),
        ..server("s2")
    };
    assert_eq!(verdict(check_rpc(&[&up], &[])), "ok: 1 of 1 live servers respond");
    assert_eq!(
        verdict(check_rpc(&[&up], &[&down])),
        "failure: cannot call 10.0.0.2:8300 (timeout)"
    );
    assert_eq!(verdict(check_rpc(&[], &[])), "failure: this agent knows no live herald server");
}

#[test]
fn cluster_without_a_leader_is_a_failure() {
    assert_eq!(verdict(check_voters(&Summary::default())), "failure: no leader responds");
}

#[test]
fn report_without_a_voter_is_a_failure() {
    assert_eq!(verdict(check_voters(&voters(0, None))), "failure: the leader reports no voter");
}

#[test]
fn number_of_voters_should_be_odd_and_more_than_one() {
    for (count, expected) in [
        (1, "warning: writes stop whenever the only voter does"),
        (2, "warning: 2 voters survive no more failures than 1"),
        (3, "ok: 3 voters, of which 1 may fail"),
        (4, "warning: 4 voters survive no more failures than 3"),
    ] {
        assert_eq!(verdict(check_voters(&voters(count, None))), expected);
    }
}

#[test]
fn non_voter_counts_only_if_it_is_unhealthy() {
    let healthy = ServerHealth { is_healthy: true, ..ServerHealth::default() };
    assert_eq!(check_voters(&voters(3, Some(healthy))).status, Status::Ok);

    let lagging = ServerHealth {
        name: "s4".to_owned(),
        problem: "lags".to_owned(),
        ..ServerHealth::default()
    };
    assert_eq!(
        verdict(check_voters(&voters(3, Some(lagging)))),
        "warning: s4: lags; 1 more may fail"
    );
}

#[test]
fn clock_may_differ_by_a_second_in_either_direction() {
    let fine = "ok: the servers are within a second of this host";
    for (clock_offset, expected) in [
        (1_000, fine),
        (-1_000, fine),
        (1_001, "warning: s1 is 1 s ahead of this host"),
        (-1_500, "warning: s1 is 2 s behind this host"),
    ] {
        let report = ServerReport { clock_offset, ..server("s1") };
        assert_eq!(verdict(check_clocks(&[&report])), expected);
    }
}

#[test]
fn servers_with_a_low_disk_are_named() {
    let low = ServerReport { is_disk_low: true, ..server("s2") };
    assert_eq!(check_disks(&[&server("s1")]).status, Status::Ok);
    let expected = "failure: only the reserve is left on s2, so new data is rejected there";
    assert_eq!(verdict(check_disks(&[&server("s1"), &low])), expected);
}

#[test]
fn problem_that_a_server_reports_is_a_warning_with_its_fix() {
    let problem = herald_api::Problem {
        node: "s1".to_owned(),
        fix: "restart".to_owned(),
        ..ProblemKind::Raft.problem("stuck")
    };
    assert_eq!(
        check_problems(&ProblemList { listed: vec![problem], ..ProblemList::default() }),
        [Status::Warning.finding("agents", "s1: stuck", "restart")]
    );
}

#[test]
fn missing_schedule_is_a_warning_but_a_new_one_is_not() {
    assert_eq!(
        verdict(check_backups(&[&server("s1")])),
        "warning: no server saves snapshots on a schedule"
    );
    assert_eq!(
        verdict(check_backups(&[&with_backup("s1", saved_at(0))])),
        "ok: none has been saved yet"
    );
}

#[test]
fn backups_fail_only_if_the_newest_is_overdue() {
    let overdue = with_backup("s1", Backup { is_overdue: true, ..saved_at(1_000) });
    let recent = with_backup("s2", saved_at(2_000));
    assert_eq!(
        verdict(check_backups(&[&overdue])),
        "failure: s1 saved the last at 1970-01-01T00:00:01.000Z"
    );
    assert_eq!(
        verdict(check_backups(&[&recent, &overdue])),
        "ok: s2 saved the last at 1970-01-01T00:00:02.000Z"
    );
}

#[test]
fn server_that_cannot_save_is_a_warning_while_another_can() {
    let failing = with_backup("s1", Backup { error: "disk full".to_owned(), ..saved_at(0) });
    let found = verdict(check_backups(&[&failing, &with_backup("s2", saved_at(2_000))]));
    assert_eq!(found, "warning: s2 saved the last at 1970-01-01T00:00:02.000Z; s1: disk full");
}

#[test]
fn descriptors_need_a_limit_of_4096_of_which_half_is_free() {
    assert_eq!(verdict(judge_descriptors(2_048, 4_096)), "ok: 2048 of 4096 are in use");
    assert_eq!(judge_descriptors(2_049, 4_096).status, Status::Warning);
    assert_eq!(judge_descriptors(1, 4_095).status, Status::Warning);
}

#[test]
fn sync_may_take_25_milliseconds() {
    assert_eq!(verdict(check_sync(Ok(Duration::from_millis(25)))), "ok: a sync takes 25.0ms");
    assert_eq!(check_sync(Ok(Duration::from_micros(25_001))).status, Status::Warning);
    assert_eq!(
        verdict(check_sync(Err(io::Error::other("broken")))),
        "failure: cannot sync a file: broken"
    );
}

#[test]
fn timing_a_sync_leaves_no_file_and_needs_the_directory() {
    let directory = herald_testkit::Directory::new();
    assert!(time_sync(&directory.0).unwrap() > Duration::ZERO);
    assert_eq!(fs::read_dir(&directory.0).unwrap().count(), 0);
    assert_eq!(time_sync(&directory.0.join("none")).unwrap_err().kind(), io::ErrorKind::NotFound);
}

#[test]
fn certificate_is_reported_from_14_days_before_its_expiry() {
    for (remaining, expected) in [
        (755_000 * DAY, "ok: it does not expire"),
        (730 * DAY, "ok: it is valid for 2 more years"),
        (729 * DAY, "ok: it is valid for 729 more days"),
        (14 * DAY, "ok: it is valid for 14 more days"),
        (14 * DAY - 1, "warning: it expires within 14 days"),
        (DAY, "warning: it expires within 2 days"),
        (0, "failure: it has expired"),
        (-DAY, "failure: it has expired"),
    ] {
        let finding = check_certificate(Protocol::Https, 1_000_000 + remaining, 1_000_000);
        assert_eq!(finding.check, "certificate for https");
        assert_eq!(verdict(finding), expected);
    }
    // With one second left, the certificate has not expired yet.
    assert_eq!(check_certificate(Protocol::Rpc, 6, 5).status, Status::Warning);
}

#[test]
fn finding_without_a_fix_omits_it_in_json_and_reads_back() {
    let finding = Status::Ok.finding("clock", "fine", "");
    let text = serde_json::to_string(&finding).unwrap();
    assert_eq!(text, r#"{"Check":"clock","Status":"ok","Text":"fine"}"#);
    assert_eq!(serde_json::from_str::<Finding>(&text).unwrap(), finding);
}
