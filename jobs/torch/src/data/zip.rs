//! Zip archives as `numpy.savez` writes them, with stored or deflated members.
//!
//! `rawzip` parses the container without allocating; sizes are checked here before anything is decompressed.

use evoring_runtime::KernelError;
use flate2::read::DeflateDecoder;
use rawzip::{
    CompressionMethod, FileReader, RECOMMENDED_BUFFER_SIZE, ZipArchive, ZipArchiveEntryWayfinder,
    ZipArchiveWriter,
};
use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

/// Maximum size of a zip archive's central directory, in bytes.
const MAX_DIRECTORY_BYTES: u64 = 1 << 20;

/// A zip archive opened for reading.
#[derive(Debug)]
pub struct Archive {
    path: PathBuf,
    zip: ZipArchive<FileReader>,
    members: Vec<Member>,
}

/// An entry of a zip archive's central directory.
#[derive(Debug)]
struct Member {
    name: String,
    method: CompressionMethod,
    header_offset: u64,
    entry: ZipArchiveEntryWayfinder,
}

impl Archive {
    /// Opens an archive and reads its directory.
    pub fn open(path: &Path) -> Result<Self, KernelError> {
        let file = File::open(path).map_err(KernelError::io(path))?;
        let length = file.metadata().map_err(KernelError::io(path))?.len();
        let mut buffer = vec![0; RECOMMENDED_BUFFER_SIZE];
        let zip = ZipArchive::from_file(file, &mut buffer).map_err(|error| {
            let message = format!("not a zip archive ({error}); the file may be truncated");
            KernelError::corrupt(path, length, message)
        })?;
        let start = zip.directory_offset();
        let corrupt =
            |message| KernelError::corrupt(path, start, format!("central directory: {message}"));
        let size = zip.eocd_offset().saturating_sub(start);
        if size > MAX_DIRECTORY_BYTES {
            return Err(corrupt(format!(
                "{size} bytes, expected at most {MAX_DIRECTORY_BYTES}"
            )));
        }
        let (mut entries, mut members) = (zip.entries(&mut buffer), Vec::new());
        while let Some(entry) = entries.next_entry().map_err(|e| corrupt(e.to_string()))? {
            members.push(Member {
                name: String::from_utf8_lossy(entry.file_path().as_bytes()).into_owned(),
                method: entry.compression_method(),
                header_offset: entry.local_header_offset(),
                entry: entry.wayfinder(),
            });
        }
        let path = path.to_owned();
        Ok(Self { path, zip, members })
    }

    /// Returns whether the archive has a member named `name`.
    pub fn contains(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.name == name)
    }

    /// Reads a member of at most `limit` bytes. Returns its content and the offset of its data in
    /// the archive.
    pub fn read(&self, name: &str, limit: u64) -> Result<(Vec<u8>, u64), KernelError> {
        let Some(member) = self.members.iter().find(|member| member.name == name) else {
            let names: Vec<&str> = self.members.iter().map(|it| it.name.as_str()).collect();
            let message = format!("no member {name:?}; the archive contains {names:?}");
            return Err(KernelError::corrupt(&self.path, 0, message));
        };
        let corrupt = |message| {
            KernelError::corrupt(
                &self.path,
                member.header_offset,
                format!("member {name:?}: {message}"),
            )
        };
        let size = member.entry.uncompressed_size_hint();
        let largest = size.max(member.entry.compressed_size_hint());
        if largest > limit {
            return Err(corrupt(format!(
                "{largest} bytes, expected at most {limit}"
            )));
        }
        let entry = self
            .zip
            .get_entry(member.entry)
            .map_err(|e| corrupt(e.to_string()))?;
        let decoder: Box<dyn Read> = match member.method {
            CompressionMethod::STORE => Box::new(entry.reader()),
            CompressionMethod::DEFLATE => Box::new(DeflateDecoder::new(entry.reader())),
            other => {
                return Err(corrupt(format!(
                    "compression method {other}, expected stored or deflated"
                )));
            }
        };
        // The declared size is untrusted: it bounds the read, but nothing is reserved for it.
        let mut bytes = Vec::new();
        let mut reader = entry.verifying_reader(decoder.take(size + 1));
        reader
            .read_to_end(&mut bytes)
            .map_err(|e| corrupt(e.to_string()))?;
        Ok((bytes, entry.compressed_data_range().0))
    }
}

/// Creates an uncompressed zip archive from file names and contents, deterministically.
///
/// # Errors
/// Returns an error if a name is too long.
pub fn write(members: &[(String, Vec<u8>)]) -> Result<Vec<u8>, KernelError> {
    let write = || -> Result<_, rawzip::Error> {
        let mut archive = ZipArchiveWriter::new(Vec::new());
        for (name, bytes) in members {
            let (mut entry, config) = archive.new_file(name.as_str()).start()?;
            let mut writer = config.wrap(&mut entry);
            writer.write_all(bytes)?;
            let (_, descriptor) = writer.finish()?;
            entry.finish(descriptor)?;
        }
        archive.finish()
    };
    write().map_err(|error| {
        KernelError::InvalidArgument(format!("cannot write a zip archive: {error}"))
    })
}
