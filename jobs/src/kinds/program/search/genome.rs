//! Search spaces of named parameters, with crossover and mutation operators.

use crate::evolution::Diversity;
use crate::job_file::Section;
use crate::random::Stream;
use evoring_protocol::limits::ITEM_BYTES;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// Maximum number of named parameters in a search space.
const PARTS: usize = 256;
/// Maximum scalar values in a search space, per named parameter and in total.
const VALUES: u32 = 10_000;
/// Maximum bytes of a candidate's JSON, leaving room for the rest of its work item.
const TEXT: usize = ITEM_BYTES - 1_024;
/// Maximum length of a parameter name or categorical choice, in bytes.
const WORD: usize = 200;
/// Distribution indices for SBX crossover (Deb and Agrawal 1995, §4) and polynomial mutation (Deb
/// and Goyal 1996), as commonly used with NSGA-II.
const CROSSOVER_INDEX: f64 = 15.0;
const MUTATION_INDEX: f64 = 20.0;

/// Type and range of one parameter of a search space.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum Part {
    /// Real interval: lower bound, upper bound, and whether it is log-scaled.
    Real(f64, f64, bool),
    /// Inclusive integer range.
    Integer(i64, i64),
    /// Categorical choice among strings.
    Choice(Vec<String>),
    /// A permutation of `0..count`.
    Permutation,
    /// Search parameter whose values are bits, 0 or 1.
    Bits,
}

/// A named search parameter with its domain and number of values.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct NamedPart {
    name: String,
    part: Part,
    count: u32,
    /// Whether the fitness program receives this parameter as a scalar rather than a list.
    is_single: bool,
}

/// A search space: the parameters of a genome.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Space(Vec<NamedPart>);

/// One candidate solution: the values of each search parameter. Log-scaled values are stored as
/// logarithms, choices and permutation elements as indices.
pub(super) type Genome = Vec<Vec<f64>>;

impl Space {
    /// Parses the search space in a job file's `[genome]` section; `None` after an error.
    pub(super) fn read(file: &mut Section<'_>) -> Option<Self> {
        let expected =
            format!("a table of 1 to {PARTS} parts, as x = {{ real = [-5, 5], count = 3 }}");
        let Some(field) = file.field("genome") else {
            file.missing("genome", &expected, "nothing");
            return None;
        };
        let table = field.value.as_table_like();
        let Some(table) = table.filter(|table| (1..=PARTS).contains(&table.len())) else {
            file.invalid("genome", field, &expected);
            return None;
        };
        let part = |(name, item): (&str, &toml_edit::Item)| {
            let Some(table) = item.as_table_like().filter(|_| name.len() <= WORD) else {
                file.invalid("genome", field, "parts as x = { real = [-5, 5] }");
                return None;
            };
            let section = file.element(table, format!("genome.{name}"), field.line);
            read_part(section, name)
        };
        let parts: Vec<Option<NamedPart>> = table.iter().map(part).collect();
        let space = Self(parts.into_iter().collect::<Option<Vec<_>>>()?);
        let characters = space.0.iter().map(NamedPart::characters).sum::<usize>();
        if characters > TEXT {
            let expected = format!(
                "values that take at most {TEXT} characters together, these take up to {characters}"
            );
            file.invalid("genome", field, &expected);
            return None;
        }
        if space.values() > f64::from(VALUES) {
            let expected = format!("at most {VALUES} values in all parts together");
            file.invalid("genome", field, &expected);
            return None;
        }
        Some(space)
    }

    /// Returns the total number of values in a genome.
    fn values(&self) -> f64 {
        self.0.iter().map(|part| f64::from(part.count)).sum()
    }

    /// Samples a random genome.
    pub(super) fn random(&self, stream: &mut Stream) -> Genome {
        let part = |part: &NamedPart| match part.part {
            Part::Permutation => {
                let mut order: Vec<f64> = (0..part.count).map(f64::from).collect();
                stream.shuffle(&mut order);
                order
            }
            _ => (0..part.count).map(|_| part.random(stream)).collect(),
        };
        self.0.iter().map(part).collect()
    }

    /// Recombines two parents into two offspring.
    pub(super) fn cross(&self, parents: [&Genome; 2], stream: &mut Stream) -> [Genome; 2] {
        let mut children = parents.map(Clone::clone);
        let [a, b] = &mut children;
        for ((part, a), b) in self.0.iter().zip(a).zip(b) {
            match part.part {
                Part::Real(..) | Part::Integer(..) => part.cross_numbers(a, b, stream),
                Part::Choice(_) => {
                    for (a, b) in a.iter_mut().zip(b) {
                        if stream.uniform() < 0.5 {
                            std::mem::swap(a, b);
                        }
                    }
                }
                Part::Bits => {
                    let (first, last) = segment(a.len(), stream);
                    a[first..last].swap_with_slice(&mut b[first..last]);
                }
                Part::Permutation => {
                    let (first, last) = segment(a.len(), stream);
                    let next = [ordered(a, b, first..last), ordered(b, a, first..last)];
                    [*a, *b] = next;
                }
            }
        }
        children
    }

    /// Mutates one value of the genome on average.
    pub(super) fn mutate(&self, genome: &mut Genome, stream: &mut Stream) {
        let rate = (1.0 / self.values()).min(0.5);
        for (part, values) in self.0.iter().zip(genome) {
            if part.part == Part::Permutation {
                // Inversion mutation: reversing a segment changes two adjacencies.
                if stream.uniform() < f64::from(part.count) * rate {
                    let (first, last) = segment(values.len(), stream);
                    values[first..last].reverse();
                }
                continue;
            }
            for value in values {
                if stream.uniform() < rate {
                    *value = part.mutated(*value, stream);
                }
            }
        }
    }

    /// Returns the diversity of `genomes`, from 0 to 1.
    pub(super) fn diversity<'a>(&self, genomes: impl Iterator<Item = &'a Genome> + Clone) -> f64 {
        let mut diversity = Diversity::default();
        for (at, part) in self.0.iter().enumerate() {
            let (low, high) = part.range();
            for value in 0..part.count as usize {
                let values = genomes.clone().map(|genome| genome[at][value]);
                match part.part {
                    Part::Choice(_) | Part::Permutation => {
                        diversity.add_categorical(values, high + 1.0)
                    }
                    _ => diversity.add_numeric(values, low, high),
                }
            }
        }
        diversity.value()
    }

    /// Converts a candidate's parameter values to the JSON that the fitness program receives.
    pub(super) fn json(&self, genome: &Genome) -> Value {
        let fields = self.0.iter().zip(genome).map(|(part, values)| {
            let mut values: Vec<Value> = values.iter().map(|value| part.json(*value)).collect();
            let value = match part.is_single {
                true => values.pop().unwrap_or_default(),
                false => values.into(),
            };
            (part.name.clone(), value)
        });
        Value::Object(fields.collect::<Map<_, _>>())
    }

    /// Parses a genome from JSON. Returns `None` if it is outside this search space.
    pub(super) fn parse(&self, value: &Value) -> Option<Genome> {
        let part = |part: &NamedPart| {
            let value = value.get(&part.name)?;
            let values = match part.is_single {
                true => std::slice::from_ref(value),
                false => value.as_array()?,
            };
            let values = values.iter().map(|value| part.parse(value));
            let values = values.collect::<Option<Vec<f64>>>()?;
            let mut sorted = values.clone();
            sorted.sort_by(f64::total_cmp);
            let is_order = sorted.iter().zip(0u32..).all(|(a, b)| *a == f64::from(b));
            let fits = part.part != Part::Permutation || is_order;
            (values.len() == part.count as usize && fits).then_some(values)
        };
        self.0.iter().map(part).collect()
    }
}

fn read_part(mut section: Section<'_>, name: &str) -> Option<NamedPart> {
    let count = section.optional_count("count", 1..=VALUES);
    let is_logarithmic = section.boolean("log", false);
    let expected = "one of real = [LOW, HIGH], integer = [LOW, HIGH], choice = [\"A\", \"B\"], permutation = N, bits = N";
    let kinds = ["real", "integer", "choice", "permutation", "bits"];
    let given: Vec<&str> = kinds
        .into_iter()
        .filter(|kind| section.find(kind).is_some())
        .collect();
    let part = match given[..] {
        ["real"] => {
            let lowest = if is_logarithmic { 1e-300 } else { -1e300 };
            let [low, high] = section.interval("real", [1.0, 2.0], lowest..=1e300);
            Some(match is_logarithmic {
                true => Part::Real(libm::log(low), libm::log(high), true),
                false => Part::Real(low, high, false),
            })
        }
        ["integer"] => {
            let [low, high] = section.interval("integer", [0.0, 1.0], -1e15..=1e15);
            let (low, high) = (low.ceil() as i64, high.floor() as i64);
            if low > high {
                section.missing("integer", "a whole number between the two", "none");
            }
            Some(Part::Integer(low, high.max(low)))
        }
        ["choice"] => choices(&mut section).map(Part::Choice),
        ["permutation"] => Some(Part::Permutation),
        ["bits"] => Some(Part::Bits),
        _ => {
            section.missing(
                "real",
                expected,
                if given.is_empty() {
                    "nothing"
                } else {
                    "several"
                },
            );
            None
        }
    };
    if is_logarithmic && given != ["real"] {
        section.missing("log", "`real` with it", "another parameter type");
    }
    if count.is_some() && matches!(given[..], ["permutation" | "bits"]) {
        let expected = "no `count` with `permutation` or `bits`, which already set the length";
        section.missing("count", expected, "a number");
    }
    let of_list = match given[..] {
        ["permutation"] => section.required("permutation", 1..=VALUES),
        ["bits"] => section.required("bits", 1..=VALUES),
        _ => count,
    };
    section.finish();
    Some(NamedPart {
        name: name.to_owned(),
        part: part?,
        count: of_list.unwrap_or(1),
        is_single: of_list.is_none(),
    })
}

fn choices(section: &mut Section<'_>) -> Option<Vec<String>> {
    let field = section.field("choice")?;
    let words = field.value.as_array().and_then(|array| {
        let words = array.iter().map(|word| word.as_str().map(str::to_owned));
        words.collect::<Option<Vec<String>>>()
    });
    let is_valid = |words: &Vec<String>| {
        (1..=VALUES as usize).contains(&words.len()) && words.iter().all(|word| word.len() <= WORD)
    };
    let words = words.filter(is_valid);
    if words.is_none() {
        section.invalid(
            "choice",
            field,
            "a list of strings, as [\"relu\", \"gelu\"]",
        );
    }
    words
}

impl NamedPart {
    /// Returns a search parameter's bounds as stored: logarithms if log-scaled, indices if a
    /// choice.
    fn range(&self) -> (f64, f64) {
        match &self.part {
            Part::Real(low, high, _) => (*low, *high),
            Part::Integer(low, high) => (*low as f64, *high as f64),
            Part::Choice(words) => (0.0, words.len() as f64 - 1.0),
            Part::Permutation => (0.0, f64::from(self.count) - 1.0),
            Part::Bits => (0.0, 1.0),
        }
    }

    fn random(&self, stream: &mut Stream) -> f64 {
        let (low, high) = self.range();
        match self.part {
            Part::Real(..) => stream.between(low, high),
            _ => low + stream.below((high - low) as u64 + 1) as f64,
        }
    }

    /// Simulated binary crossover within bounds (Deb and Agrawal 1995, §4).
    fn cross_numbers(&self, a: &mut [f64], b: &mut [f64], stream: &mut Stream) {
        let (low, high) = self.range();
        for (a, b) in a.iter_mut().zip(b) {
            let (least, most) = (a.min(*b), a.max(*b));
            if stream.uniform() >= 0.5 || most - least < 1e-14 {
                continue;
            }
            let draw = stream.uniform();
            let spread = |room: f64| {
                let beta = 1.0 + 2.0 * room / (most - least);
                let alpha = 2.0 - libm::pow(beta, -(CROSSOVER_INDEX + 1.0));
                let exponent = 1.0 / (CROSSOVER_INDEX + 1.0);
                match draw <= 1.0 / alpha {
                    true => libm::pow(draw * alpha, exponent),
                    false => libm::pow(1.0 / (2.0 - draw * alpha), exponent),
                }
            };
            let middle = 0.5 * (least + most);
            let half = 0.5 * (most - least);
            let mut children = [
                middle - spread(least - low) * half,
                middle + spread(high - most) * half,
            ];
            if stream.uniform() < 0.5 {
                children.swap(0, 1);
            }
            [*a, *b] = children.map(|child| self.rounded(child.clamp(low, high)));
        }
    }

    fn rounded(&self, value: f64) -> f64 {
        match self.part {
            Part::Real(..) => value,
            _ => libm::round(value),
        }
    }

    /// Returns a mutated value, using polynomial mutation (Deb and Goyal 1996) for numbers.
    fn mutated(&self, value: f64, stream: &mut Stream) -> f64 {
        let (low, high) = self.range();
        if high <= low {
            return value;
        }
        match self.part {
            Part::Real(..) | Part::Integer(..) => {
                let draw = stream.uniform();
                let (below, above) = ((value - low) / (high - low), (high - value) / (high - low));
                let exponent = MUTATION_INDEX + 1.0;
                let root = |x: f64| libm::pow(x, 1.0 / exponent);
                let delta = match draw < 0.5 {
                    true => {
                        root(2.0 * draw + (1.0 - 2.0 * draw) * libm::pow(1.0 - below, exponent))
                            - 1.0
                    }
                    false => {
                        let rest = 2.0 * (1.0 - draw);
                        1.0 - root(rest + 2.0 * (draw - 0.5) * libm::pow(1.0 - above, exponent))
                    }
                };
                let moved = self.rounded((value + delta * (high - low)).clamp(low, high));
                // Resample an integer that was rounded back to its old value.
                match moved == value && matches!(self.part, Part::Integer(..)) {
                    true => self.random(stream),
                    false => moved,
                }
            }
            _ => {
                let other = low + stream.below((high - low) as u64) as f64;
                other + f64::from(u8::from(other >= value))
            }
        }
    }

    /// Returns an upper bound on the JSON length of this parameter's name and values.
    fn characters(&self) -> usize {
        let text = |value: f64| self.json(value).to_string().len();
        let (low, high) = self.range();
        let longest = match &self.part {
            // A sign, 17 digits, a point and an exponent.
            Part::Real(..) => 24,
            Part::Choice(words) => (0..words.len())
                .map(|word| text(word as f64))
                .max()
                .unwrap_or(0),
            _ => text(low).max(text(high)),
        };
        // Includes quotes and separators; escaping can expand a name character to six.
        6 * self.name.len() + 6 + self.count as usize * (longest + 1)
    }

    fn json(&self, value: f64) -> Value {
        match &self.part {
            Part::Real(_, _, true) => json!(libm::exp(value)),
            Part::Real(..) => json!(value),
            Part::Choice(words) => json!(words.get(value as usize)),
            _ => json!(value as i64),
        }
    }

    fn parse(&self, value: &Value) -> Option<f64> {
        let (low, high) = self.range();
        let number = match &self.part {
            Part::Choice(words) => {
                let word = value.as_str()?;
                words.iter().position(|known| known == word)? as f64
            }
            Part::Real(_, _, true) => libm::log(value.as_f64()?),
            _ => value.as_f64()?,
        };
        let is_inside = number >= low - 1e-9 && number <= high + 1e-9;
        is_inside.then(|| self.rounded(number.clamp(low, high)))
    }
}

/// Samples the bounds of a non-empty segment of `0..length`.
fn segment(length: usize, stream: &mut Stream) -> (usize, usize) {
    let [a, b] = [(); 2].map(|()| stream.below(length as u64 + 1) as usize);
    match a == b {
        true => (0, length),
        false => (a.min(b), a.max(b)),
    }
}

/// Order crossover (Davis 1985): keeps a segment of one parent in place and fills the rest in the
/// other parent's order.
fn ordered(own: &[f64], other: &[f64], piece: std::ops::Range<usize>) -> Vec<f64> {
    let kept = &own[piece.clone()];
    let mut is_kept = vec![false; own.len()];
    kept.iter()
        .for_each(|value| is_kept[*value as usize] = true);
    let mut rest = other.iter().filter(|value| !is_kept[**value as usize]);
    let mut child: Vec<f64> = rest.by_ref().take(piece.start).copied().collect();
    child.extend_from_slice(kept);
    child.extend(rest);
    child
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Purpose;

    fn part(name: &str, part: Part, count: u32) -> NamedPart {
        NamedPart {
            name: name.to_owned(),
            part,
            count,
            is_single: name == "act",
        }
    }

    /// Sampling, crossover and mutation stay within the search space, and genomes round-trip
    /// through JSON.
    #[test]
    fn children_stay_inside() {
        let words = ["relu", "gelu", "elu"].map(str::to_owned).to_vec();
        let space = Space(vec![
            part("x", Part::Real(-5.0, 1.0, false), 3),
            part("rate", Part::Real(libm::log(1e-5), libm::log(0.1), true), 1),
            part("layers", Part::Integer(-2, 9), 2),
            part("act", Part::Choice(words), 1),
            part("tour", Part::Permutation, 7),
            part("mask", Part::Bits, 12),
        ]);
        let mut stream = Stream::new(1, Purpose::Breeding, 0, 0);
        let mut parents = [space.random(&mut stream), space.random(&mut stream)];
        let mut changed = 0;
        for _ in 0..2_000 {
            let mut children = space.cross([&parents[0], &parents[1]], &mut stream);
            for child in &mut children {
                space.mutate(child, &mut stream);
                let text = space.json(child);
                let read = space.parse(&text).unwrap_or_else(|| panic!("{text}"));
                for (a, b) in read.iter().flatten().zip(child.iter().flatten()) {
                    assert!((a - b).abs() < 1e-9, "{text}");
                }
                changed += u32::from(!parents.contains(child));
            }
            parents = [children[0].clone(), space.random(&mut stream)];
        }
        assert!(changed > 3_500, "{changed}");
        assert_eq!(space.parse(&json!({ "x": [0, 0, 0] })), None);
    }
}
