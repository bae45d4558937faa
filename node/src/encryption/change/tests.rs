use super::*;
use crate::base::config::encryption::{BackendChoice, Encryption as Settings};

#[tokio::test(flavor = "multi_thread")]
async fn a_next_key_that_gets_no_device_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    // The path is a file, so no socket in it can be asked, and nothing is deleted or started.
    let no_folder = dir.path().join("file");
    std::fs::write(&no_folder, b"").unwrap();
    let settings = Settings {
        backend: BackendChoice::Userspace,
        socket_dir: no_folder,
        ..Settings::default()
    };
    let encryption = Encryption::new(&settings).unwrap();
    let current = keys::read_or_make(dir.path()).unwrap();
    let opened = encryption.open_next(dir.path(), 1, 1, 1_440).await;
    let error = format!("{:#}", opened.unwrap_err());
    assert!(error.contains("cm_wg1"), "{error}");
    assert!(!dir.path().join(NEXT_KEY_FILE).exists());
    assert_eq!(keys::read_or_make(dir.path()).unwrap(), current);
}

#[test]
fn keepalives_do_not_keep_the_old_device() {
    let began = Instant::now();
    let at = |seconds| began + Duration::from_secs(seconds);
    // The first pass uses a device that counts packets, the second one only its bytes.
    for counted in [Some(7), None] {
        let mut status = PeerStatus {
            rx_bytes: 5_000,
            received_data: counted,
            ..PeerStatus::default()
        };
        let mut heard = Heard::new(&status, began);
        for second in 1..=1_200 {
            // The peer sends a keepalive every two seconds, and now and then a handshake before it.
            status.rx_bytes += match second % 120 {
                0 => 148 + 32,
                even if even % 2 == 0 => 32,
                _ => 0,
            };
            heard.look(&status, at(second));
        }
        assert_eq!(heard.data_at, began, "{counted:?}");
        status.rx_bytes += 112;
        status.received_data = counted.map(|count| count + 1);
        heard.look(&status, at(1_201));
        assert_eq!(heard.data_at, at(1_201));
    }
}

#[test]
fn a_pause_of_this_host_is_no_silence_of_the_peer() {
    let (began, status) = (Instant::now(), PeerStatus::default());
    let mut heard = Heard::new(&status, began);
    let resumed = began + Duration::from_secs(24 * 60 * 60);
    heard.look(&status, resumed);
    assert_eq!(resumed.duration_since(heard.data_at), READING_GAP_MAX);
}

#[test]
fn a_clock_that_was_set_back_does_not_keep_a_key_young() {
    let dir = tempfile::tempdir().unwrap();
    keys::read_or_make(dir.path()).unwrap();
    let file = std::fs::File::options()
        .append(true)
        .open(dir.path().join(keys::KEY_FILE))
        .unwrap();
    let year = Duration::from_secs(365 * 24 * 60 * 60);
    file.set_modified(std::time::SystemTime::now() + year)
        .unwrap();
    let of_file = keys::age(dir.path()).unwrap();
    assert_eq!(of_file, Duration::ZERO);
    let hour = Duration::from_secs(60 * 60);
    let mut turn = Turn::new();
    turn.key_since = Instant::now().checked_sub(hour).unwrap();
    assert!(turn.key_age_ms(of_file) >= millis(hour));
    assert_eq!(turn.key_age_ms(year), millis(year));
}

/// State at the end of a change: real key files, and devices that are only names.
struct World {
    dir: tempfile::TempDir,
    /// By slot.
    devices: [bool; 2],
    /// Slot of the device to which the kernel sends.
    sends_to: usize,
}

/// Knowledge of one run of the agent.
struct Run {
    present: keys::StoredKey,
    next: Option<keys::StoredKey>,
    leaving: Option<usize>,
}

impl World {
    /// Starts a run like [`Encryption::start`].
    fn start(&self) -> Run {
        let present = keys::read_or_make(self.dir.path()).unwrap();
        let next = keys::read_next(self.dir.path(), &present).unwrap();
        let other = 1 - present.slot;
        let leaving = (next.is_none() && self.devices[other]).then_some(other);
        Run {
            present,
            next,
            leaving,
        }
    }

    /// Does one step like [`KeyChange::end_change`]; false at the end.
    fn step(&mut self, run: &mut Run) -> bool {
        if let Some(next) = run.next.take() {
            run.leaving = Some(run.present.slot);
            run.present = next;
            return true;
        }
        let Some(slot) = run.leaving else {
            return false;
        };
        let remains = Remains {
            is_sent_to: self.sends_to == slot,
            is_stored_as_next: keys::is_next(self.dir.path(), &run.present).unwrap(),
            has_device: true,
        };
        match end_step(remains) {
            Some(EndStep::Redirect) => self.sends_to = run.present.slot,
            Some(EndStep::Promote) => keys::promote(self.dir.path()).unwrap(),
            Some(EndStep::Remove) => {
                self.devices[slot] = false;
                run.leaving = None;
            }
            None => {}
        }
        assert!(
            self.devices[self.sends_to],
            "packets to a device that is gone"
        );
        let stored = keys::read_or_make(self.dir.path()).unwrap();
        assert!(self.devices[stored.slot], "the stored key has no device");
        true
    }
}

#[test]
fn a_change_that_was_cut_off_anywhere_is_ended_by_the_next_run() {
    // The first run is cut off after any number of steps, and so is the second one.
    for (first, second) in (0..6).flat_map(|first| (0..6).map(move |second| (first, second))) {
        let dir = tempfile::tempdir().unwrap();
        let old = keys::read_or_make(dir.path()).unwrap();
        let next = keys::make(&dir.path().join(NEXT_KEY_FILE), 1, 1).unwrap();
        let mut world = World {
            dir,
            devices: [true; 2],
            sends_to: old.slot,
        };
        for steps in [first, second, usize::MAX] {
            let mut run = world.start();
            let mut done = 0;
            while done < steps && world.step(&mut run) {
                done += 1;
            }
        }
        let run = world.start();
        assert_eq!(run.present, next, "cut off after {first} and {second}");
        assert!(run.next.is_none() && run.leaving.is_none());
        assert_eq!((world.devices, world.sends_to), ([false, true], 1));
        assert!(!world.dir.path().join(NEXT_KEY_FILE).exists());
    }
}
