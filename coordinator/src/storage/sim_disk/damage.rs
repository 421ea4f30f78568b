//! Silent corruption of a simulated disk: bit flips and misdirected writes.

use super::{Contents, SECTOR_BYTES, Sector, SimDisk, SplitMix, ZEROS};

/// Location of a flipped bit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BitFlip {
    /// Name of the simulated file that contains the flipped bit.
    pub name: String,
    /// Byte offset within the file.
    pub offset: u64,
    /// Bit index within the byte.
    pub bit: u32,
}

impl SimDisk {
    /// Flips a bit, chosen by `seed`, in a durable nonzero sector without pending writes. Returns
    /// `None` if there is no such sector.
    pub fn flip_bit(&self, seed: u64) -> Option<BitFlip> {
        let mut random = SplitMix(seed);
        let mut flip = {
            let state = self.state();
            let sectors: Vec<(&String, u64)> = state
                .names
                .iter()
                .filter_map(|(name, file)| Some((name, state.files.get(file)?)))
                .flat_map(|(name, file)| file.live_sectors().map(move |sector| (name, sector)))
                .collect();
            let (name, sector) = sectors.get(random.below(sectors.len() as u64) as usize)?;
            BitFlip {
                name: (*name).clone(),
                offset: sector * SECTOR_BYTES as u64,
                bit: random.below(8) as u32,
            }
        };
        let end = self.length(&flip.name)?;
        flip.offset += random.below((end - flip.offset).min(SECTOR_BYTES as u64));
        self.flip(&flip);
        Some(flip)
    }

    /// Simulates a misdirected write by copying one sector over another, possibly in a different
    /// file; `seed` chooses both. Returns the overwritten file and sector, or `None` if all sectors
    /// are equal.
    pub fn misdirect(&self, seed: u64) -> Option<(String, u64)> {
        let mut random = SplitMix(seed);
        let mut state = self.state();
        let live: Vec<(String, u64, u64)> = state
            .names
            .iter()
            .filter_map(|(name, &file)| Some((name, file, state.files.get(&file)?)))
            .flat_map(|(name, file, contents)| {
                let sectors = contents.live_sectors();
                sectors.map(move |sector| (name.clone(), file, sector))
            })
            .collect();
        let source = live.get(random.below(live.len() as u64) as usize)?;
        let written = state.files.get(&source.1)?.sector(source.2)?;
        // Starting at a random sector, overwrite the first one that differs from the source.
        let begin = random.below(live.len() as u64) as usize;
        for (name, file, sector) in live.iter().cycle().skip(begin).take(live.len()) {
            let contents = state.files.get_mut(file)?;
            if contents.sector(*sector)? != written && contents.put(*sector, &written) {
                return Some((name.clone(), *sector));
            }
        }
        None
    }

    /// Flips one bit of a simulated file. Does nothing if the file or offset does not exist.
    pub fn flip(&self, flip: &BitFlip) {
        let mut state = self.state();
        let Some(file) = state.names.get(&flip.name).copied() else {
            return;
        };
        if let Some(file) = state.files.get_mut(&file)
            && flip.offset < file.len
            && let Some(byte) = file.bytes.get_mut(flip.offset as usize)
        {
            *byte ^= 1 << (flip.bit % 8);
        }
    }
}

impl Contents {
    fn sector(&self, sector: u64) -> Option<Sector> {
        let begin = sector as usize * SECTOR_BYTES;
        self.bytes.get(begin..begin + SECTOR_BYTES)?.try_into().ok()
    }

    /// Overwrites a sector if it lies entirely within the file, and returns whether it did.
    fn put(&mut self, sector: u64, with: &Sector) -> bool {
        let begin = sector as usize * SECTOR_BYTES;
        let is_whole = (begin + SECTOR_BYTES) as u64 <= self.len;
        match self.bytes.get_mut(begin..begin + SECTOR_BYTES) {
            Some(bytes) if is_whole => {
                bytes.copy_from_slice(with);
                true
            }
            _ => false,
        }
    }

    /// Iterates over the nonzero sectors that have no unsynced changes.
    fn live_sectors(&self) -> impl Iterator<Item = u64> {
        self.bytes
            .chunks(SECTOR_BYTES)
            .zip(0u64..)
            .filter(|(bytes, sector)| *bytes != ZEROS && !self.unsynced.contains_key(sector))
            .map(|(_, sector)| sector)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{bytes, durable, open};
    use super::*;

    // A misdirected write copies exactly one durable sector over another, and does nothing if all
    // sectors are equal.
    #[test]
    fn misdirected_writes() {
        let mut content = [1; 3 * SECTOR_BYTES];
        content[SECTOR_BYTES..2 * SECTOR_BYTES].fill(2);
        content[2 * SECTOR_BYTES..].fill(3);
        let disk = durable("a", &content);
        open(&disk, "a").write_at(1536, &[4; SECTOR_BYTES]).unwrap();
        for seed in 0..20 {
            let disk = disk.fork();
            let (name, lost) = disk.misdirect(seed).unwrap();
            let found = bytes(&disk, &name);
            for (sector, place) in found.chunks(SECTOR_BYTES).zip(0u64..) {
                let (was, is) = (place as u8 + 1, sector[0]);
                assert_eq!(sector, [is; SECTOR_BYTES]);
                assert_eq!(is != was, place == lost);
                assert!((1..=3).contains(&is) || place == 3);
            }
        }
        assert_eq!(durable("a", &[1; 2 * SECTOR_BYTES]).misdirect(1), None);
    }

    // A bit flip changes exactly one bit, in a durable sector.
    #[test]
    fn flips() {
        let disk = durable("a", &[1; SECTOR_BYTES]);
        let whole = vec![1; 2 * SECTOR_BYTES];
        open(&disk, "a").write_at(512, &whole[512..]).unwrap();
        for seed in 0..20 {
            let disk = disk.fork();
            let flip = disk.flip_bit(seed).unwrap();
            assert!(flip.offset < 512);
            let mut damaged = whole.clone();
            damaged[flip.offset as usize] ^= 1 << flip.bit;
            assert_eq!(bytes(&disk, "a"), damaged);
        }
        assert_eq!(SimDisk::new().flip_bit(1), None);
    }
}
