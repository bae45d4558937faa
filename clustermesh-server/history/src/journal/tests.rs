use clustermesh_rpc::v1::HistoryRequest;

use super::*;
use crate::backup::{self, Archive};
use crate::segment::survey;

const DAY_MS: i64 = 86_400_000;
const NOW: i64 = 100 * DAY_MS;
const LIMITS: Limits = Limits {
    age_ms: 30 * DAY_MS,
    bytes: 16 << 20,
};

fn open(directory: &Path) -> Journal {
    let mut journal = Journal::new(directory.to_owned(), LIMITS, survey);
    journal.add(&mut std::iter::empty(), NOW);
    journal
}

fn entry(category: Category, revision: i64) -> HistoryEntry {
    HistoryEntry {
        time_unix_ms: NOW + revision,
        revision,
        category: category.into(),
        kind: "Service".into(),
        name: format!("s{}", revision % 7),
        author: "x".repeat(500),
        restricted: revision == 3,
        ..HistoryEntry::default()
    }
}

fn add(journal: &mut Journal, category: Category, revisions: std::ops::Range<i64>) -> bool {
    journal.add(
        &mut revisions.map(|revision| entry(category, revision)),
        NOW,
    )
}

/// Revisions of all pages, the oldest first, and the gaps.
fn all(journal: &mut Journal, name: &str, now_ms: i64) -> (Vec<i64>, Vec<HistoryGap>) {
    let mut request = HistoryRequest {
        kind: "Service".into(),
        name: name.into(),
        limit: 33,
        ..HistoryRequest::default()
    };
    let mut revisions = Vec::new();
    loop {
        let page = journal.list(&request, true, now_ms);
        revisions.extend(page.entries.iter().map(|of| of.revision));
        if page.next_page.is_empty() {
            revisions.reverse();
            return (revisions, page.gaps);
        }
        request.page = page.next_page;
    }
}

#[test]
fn each_entry_is_found_once_and_in_order_across_segments_and_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let mut journal = open(directory.path());
    add(&mut journal, Category::Changes, 400..900);
    add(&mut journal, Category::Events, 900..999);
    drop(journal);
    let mut journal = open(directory.path());
    add(&mut journal, Category::Changes, 0..900);
    assert!(journal.segments.len() > 2);
    assert_eq!(all(&mut journal, "", NOW), (Vec::from_iter(0..999), vec![]));
    assert_eq!(
        all(&mut journal, "s3", NOW).0,
        Vec::from_iter((3..999).step_by(7))
    );
    let request = HistoryRequest {
        since_unix_ms: NOW + 2,
        until_unix_ms: NOW + 4,
        ..HistoryRequest::default()
    };
    let of_reader = journal.list(&request, false, NOW).entries;
    assert_eq!(
        Vec::from_iter(of_reader.iter().map(|of| of.revision)),
        [4, 2]
    );
}

#[test]
fn pod_churn_stays_within_its_share_and_age_ends_everything() {
    let directory = tempfile::tempdir().unwrap();
    let mut journal = open(directory.path());
    add(&mut journal, Category::Changes, 0..1);
    add(&mut journal, Category::Pods, 1..8_000);
    assert!(measure(directory.path(), None).unwrap() < LIMITS.bytes / 6);
    let (revisions, gaps) = all(&mut journal, "", NOW);
    assert_eq!((gaps.len(), gaps[0].category()), (1, Category::Pods));
    let kept = gaps[0].to_unix_ms - NOW + 1..8_000;
    assert!(kept.start < 7_900);
    assert_eq!(revisions, Vec::from_iter([0].into_iter().chain(kept)));
    assert!(journal.missing().is_empty());

    let later = NOW + 31 * DAY_MS;
    assert_eq!(all(&mut journal, "", later), (vec![], vec![]));
    journal.add(&mut std::iter::empty(), later);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    // The clock was wrong.
    journal.add(&mut std::iter::empty(), NOW);
    assert_eq!(journal.missing().len(), 2);
}

#[test]
fn a_quiet_category_keeps_three_databases_open_at_most() {
    let directory = tempfile::tempdir().unwrap();
    let mut journal = open(directory.path());
    for day in 0..100 {
        let change = entry(Category::Changes, day * DAY_MS);
        let now_ms = change.time_unix_ms;
        assert!(journal.add(&mut std::iter::once(change), now_ms));
        assert!(journal.segments.len() <= 3, "on day {day}");
    }
    assert_eq!(all(&mut journal, "", NOW + 99 * DAY_MS).0.len(), 31);
}

#[test]
fn a_lost_segment_is_a_gap_and_costs_no_other() {
    let damages: [fn(&Path); 3] = [
        |segment| fs::remove_dir_all(segment).unwrap(),
        |segment| fs::write(segment.join("db"), "").unwrap(),
        |segment| fs::write(segment.join("db"), vec![0xa5; 300_000]).unwrap(),
    ];
    for damage in damages {
        let directory = tempfile::tempdir().unwrap();
        let mut journal = open(directory.path());
        add(&mut journal, Category::Changes, 0..5);
        add(&mut journal, Category::Events, 5..6);
        drop(journal);
        damage(&directory.path().join(file_name((0, NOW))));
        let mut journal = open(directory.path());
        add(&mut journal, Category::Changes, 6..7);
        let gap = gaps::between(0, NOW, NOW + 4, "the history's files were damaged");
        assert_eq!(all(&mut journal, "", NOW), (vec![5, 6], vec![gap]));
    }
}

#[test]
fn entries_outlive_a_damaged_catalog() {
    let directory = tempfile::tempdir().unwrap();
    add(&mut open(directory.path()), Category::Changes, 0..2);
    fs::write(directory.path().join(CATALOG), "damaged").unwrap();
    assert_eq!(all(&mut open(directory.path()), "", NOW).0, [0, 1]);
}

#[test]
fn a_full_disk_leaves_a_gap_that_outlives_a_restart_until_it_is_filled() {
    let directory = tempfile::tempdir().unwrap();
    let mut journal = open(directory.path());
    journal.has_room = false;
    assert!(!add(&mut journal, Category::Changes, 1..3));
    let mut journal = open(directory.path());
    let gap = gaps::between(0, NOW + 1, NOW + 2, UNWRITTEN);
    assert_eq!(all(&mut journal, "", NOW), (vec![], vec![gap.clone()]));
    assert!(add(&mut journal, Category::Changes, 1..3));
    journal.narrow(&gap, Vec::new());
    assert_eq!(all(&mut journal, "", NOW), (vec![1, 2], vec![]));
}

#[test]
fn a_backup_has_the_newest_entries_that_fit_and_a_gap_for_the_others() {
    let directory = tempfile::tempdir().unwrap();
    let [file, restored] = ["backup", backup::RESTORED].map(|name| directory.path().join(name));
    let restore = |history: &[u8]| {
        assert_eq!(history.len() % 512, 0);
        fs::write(&file, [&[7; 512][..], history, &[9; 32]].concat()).unwrap();
        backup::restore(&file, directory.path())
    };
    restore(&[]).unwrap();
    assert!(restore(&[&[0xff; 504][..], b"history1"].concat()).is_err());
    assert!(!restored.exists());

    let page = |revisions: [i64; 2]| HistoryResponse {
        entries: revisions.map(|of| entry(Category::Changes, of)).into(),
        next_page: vec![1].into(),
        ..HistoryResponse::default()
    };
    let mut archive = Archive::new(1_800);
    assert!(archive.add(page([9, 8])) && !archive.add(page([7, 6])));
    restore(&archive.finish()).unwrap();
    let mut journal = open(&directory.path().join("history"));
    journal.restore(&fs::read(restored).unwrap());
    assert_eq!(journal.position(), Position::of_backup(NOW + 9));
    journal.write(Taken::default(), NOW);
    let (revisions, gaps) = all(&mut journal, "", NOW);
    assert_eq!((revisions, gaps[0].to_unix_ms), (vec![7, 8, 9], NOW + 6));
}
