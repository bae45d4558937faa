//! Files in memory as one `.tar.gz`.

use std::io::{self, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use tar::{Builder, EntryType, Header};

/// Writes `files`, each a name and its bytes, below a folder.
pub fn write(
    output: impl Write,
    folder: &str,
    unix_s: i64,
    files: &[(String, Vec<u8>)],
) -> io::Result<()> {
    let mut archive = Builder::new(GzEncoder::new(output, Compression::default()));
    for (name, bytes) in files {
        let header = header(&format!("{folder}/{name}"), bytes.len(), unix_s)?;
        archive.append(&header, bytes.as_slice())?;
    }
    archive.into_inner()?.finish()?.flush()
}

fn header(name: &str, bytes: usize, unix_s: i64) -> io::Result<Header> {
    let mut header = Header::new_ustar();
    header.set_path(name)?;
    header.set_entry_type(EntryType::Regular);
    // Readable for its owner alone.
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(bytes as u64);
    header.set_mtime(u64::try_from(unix_s).unwrap_or(0));
    header.set_cksum();
    // As GNU tar writes it: six digits, NUL and a space. The crate writes seven digits and NUL.
    let checksum = &mut header.as_old_mut().cksum;
    checksum[0] = b' ';
    checksum.rotate_left(1);
    Ok(header)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn tar_unpacks_what_was_written() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("dump.tar.gz");
        let files = [
            ("a.txt".to_owned(), b"one".to_vec()),
            ("whole-block".to_owned(), vec![7; 1_024]),
            ("empty".to_owned(), Vec::new()),
        ];
        let file = std::fs::File::create(&path).unwrap();
        write(file, "dump", 1_797_900_852, &files).unwrap();
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(&path).arg("-C").arg(folder.path());
        assert!(tar.status().unwrap().success());
        for (name, bytes) in files {
            let unpacked = std::fs::read(folder.path().join("dump").join(&name)).unwrap();
            assert_eq!(unpacked, bytes, "{name}");
        }
    }

    #[test]
    fn a_header_is_that_of_a_private_file_in_ustar() {
        let header = header("dump/a.txt", 3, 1_797_900_852).unwrap();
        let text = String::from_utf8_lossy(header.as_bytes());
        let fields = Vec::from_iter(text.split('\0').filter(|field| !field.is_empty()));
        assert_eq!(
            fields.join("|"),
            "dump/a.txt|0000600|0000000|0000000|00000000003|15312345064|007716| 0|ustar|00"
        );
    }

    #[test]
    fn a_name_that_does_not_fit_is_refused() {
        assert!(header(&"n".repeat(101), 0, 0).is_err());
        assert!(header(&"n".repeat(100), 0, 0).is_ok());
    }
}
