//! Assembles `population.json` from a job's `population/NNN.json` artifacts. The output is
//! byte-identical for the same job.

use crate::exit::{Exit, Failure};
use std::io::Write;

/// Value of the `format` field in `population.json`.
const FORMAT: &str = "evoring-population/1";

/// Parses the generation number from `population/NNN.json`; `None` for other artifact names.
pub fn generation_number(artifact: &str) -> Option<u32> {
    artifact
        .strip_prefix("population/")?
        .strip_suffix(".json")?
        .parse()
        .ok()
}

/// Streaming writer for `population.json`.
#[derive(Debug)]
pub struct PopulationWriter<W: Write> {
    writer: W,
    generations: usize,
}

impl<W: Write> PopulationWriter<W> {
    /// Creates a writer and writes the opening JSON of `population.json`.
    pub fn new(mut writer: W) -> std::io::Result<Self> {
        write!(writer, "{{\n\"format\": \"{FORMAT}\",\n\"generations\": [")?;
        Ok(Self {
            writer,
            generations: 0,
        })
    }

    /// Appends the search's next generation, given as a JSON list, to `population.json`.
    pub fn add(&mut self, text: &[u8]) -> Result<(), Failure> {
        let number = self.generations;
        serde_json::from_slice::<Vec<serde::de::IgnoredAny>>(text)
            .map_err(|error| Failure::new(Exit::Local, format!("generation {number}: {error}")))?;
        let separator: &[u8] = if number == 0 { b"\n" } else { b",\n" };
        self.writer
            .write_all(separator)
            .and_then(|()| self.writer.write_all(text.trim_ascii()))
            .map_err(|error| Failure::local("population.json", error))?;
        self.generations += 1;
        Ok(())
    }

    /// Writes the closing brackets of `population.json` and flushes it.
    pub fn finish(mut self) -> std::io::Result<W> {
        self.writer.write_all(b"\n]\n}\n")?;
        self.writer.flush()?;
        Ok(self.writer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The output is valid JSON with each generation verbatim; a generation that is not a list is
    // rejected.
    #[test]
    fn file_holds_generations_verbatim() {
        let texts = [
            "[\n{\"fitness\":0.50},\n{\"fitness\":0.25}\n]\n",
            "[\n{\"fitness\":1.0}\n]\n",
        ];
        let mut writer = PopulationWriter::new(Vec::new()).unwrap();
        for text in &texts {
            writer.add(text.as_bytes()).unwrap();
        }
        assert!(writer.add(b"{}").is_err());
        let text = String::from_utf8(writer.finish().unwrap()).unwrap();
        let parsed: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(parsed["generations"][1][0]["fitness"], 1.0);
        assert!(texts.iter().all(|part| text.contains(part.trim())));
    }

    // Only generation files have a generation number.
    #[test]
    fn names() {
        assert_eq!(generation_number("population/007.json"), Some(7));
        assert_eq!(generation_number("population/1000.json"), Some(1000));
        for other in [
            "population.json",
            "population/x.json",
            "population/7",
            "model.json",
        ] {
            assert_eq!(generation_number(other), None);
        }
    }
}
