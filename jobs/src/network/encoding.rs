//! Mapping from pruning masks (chromosomes, one bit per filter) to pruned networks.

use super::{Layer, NetworkSpec, Shape};
use crate::evolution::Chromosome;

/// A layer with one gene per filter or unit: any convolution, or any dense layer except the final
/// classifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrunableLayer {
    /// Index in [`NetworkSpec::layers`].
    pub layer: usize,
    /// Number of filters or units in the unpruned network.
    pub filters: u32,
    /// Position of the layer's first filter in the network's pruning mask.
    pub first_gene: u32,
}

impl PrunableLayer {
    /// Returns the range of bits that the layer's filters occupy in the pruning mask.
    pub fn genes(&self) -> std::ops::Range<u32> {
        self.first_gene..self.first_gene.saturating_add(self.filters)
    }
}

/// Indices that pruning keeps in one layer's tensors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptIndices {
    /// Index in [`NetworkSpec::layers`].
    pub layer: usize,
    /// Sorted indices kept along dimension 0 of every tensor of the layer.
    pub outputs: Vec<u32>,
    /// Sorted indices kept along dimension 1 of `weight`: input channels or features (after a
    /// flatten layer, blocks of height · width). Empty for batch norm.
    pub inputs: Vec<u32>,
}

impl NetworkSpec {
    /// Returns the prunable layers, in order.
    pub fn prunable(&self) -> Vec<PrunableLayer> {
        let mut first_gene = 0u32;
        let mut prunable = Vec::new();
        for (layer, kind) in self.layers.iter().enumerate() {
            let filters = match *kind {
                Layer::Conv { filters, .. } => filters,
                Layer::Dense { units } if layer + 1 < self.layers.len() => units,
                _ => continue,
            };
            prunable.push(PrunableLayer {
                layer,
                filters,
                first_gene,
            });
            first_gene = first_gene.saturating_add(filters);
        }
        prunable
    }

    /// Returns the chromosome length, which is the total number of prunable filters.
    pub fn genes(&self) -> u32 {
        self.prunable().last().map_or(0, |last| last.genes().end)
    }

    /// Returns whether `chromosome` is canonical, has one gene per filter, and keeps at least one
    /// filter in each layer.
    pub fn fits(&self, chromosome: &Chromosome) -> bool {
        chromosome.is_canonical()
            && chromosome.len() == self.genes()
            && self.widths(chromosome).iter().all(|width| *width > 0)
    }

    /// Returns the number of kept filters in each prunable layer.
    pub fn widths(&self, chromosome: &Chromosome) -> Vec<u32> {
        self.prunable()
            .iter()
            .map(|layer| chromosome.count(layer.genes()))
            .collect()
    }

    /// Returns the sorted indices of the kept filters within each prunable layer.
    pub fn kept_filters(&self, chromosome: &Chromosome) -> Vec<Vec<u32>> {
        let kept = |layer: &PrunableLayer| {
            let genes = layer.genes().filter(|gene| chromosome.gene(*gene));
            genes.map(|gene| gene - layer.first_gene).collect()
        };
        self.prunable().iter().map(kept).collect()
    }

    /// Returns a copy of the network with the given widths for its prunable layers.
    pub fn with_widths(&self, widths: &[u32]) -> Self {
        let mut small = self.clone();
        for (prunable, width) in self.prunable().iter().zip(widths) {
            match &mut small.layers[prunable.layer] {
                Layer::Conv { filters, .. } => *filters = *width,
                Layer::Dense { units } => *units = *width,
                _ => {}
            }
        }
        small
    }

    /// Returns the architecture that remains after pruning with `chromosome`.
    pub fn pruned(&self, chromosome: &Chromosome) -> Self {
        self.with_widths(&self.widths(chromosome))
    }

    /// Returns the indices to copy into the pruned network. Removing a filter also removes its
    /// bias, batch norm entries and the next layer's matching inputs.
    pub fn kept_indices(&self, chromosome: &Chromosome) -> Vec<KeptIndices> {
        let prunable = self.prunable();
        let kept = self.kept_filters(chromosome);
        let mut channels: Vec<u32> = (0..self.input[0]).collect();
        let mut cuts = Vec::new();
        for (layer, (kind, input)) in self.layers.iter().zip(self.input_shapes()).enumerate() {
            match *kind {
                Layer::Conv { .. } | Layer::Dense { .. } => {
                    let place = prunable
                        .iter()
                        .position(|candidate| candidate.layer == layer);
                    let outputs = match place {
                        Some(place) => kept[place].clone(),
                        None => (0..self.classes()).collect(),
                    };
                    let inputs = std::mem::replace(&mut channels, outputs.clone());
                    cuts.push(KeptIndices {
                        layer,
                        outputs,
                        inputs,
                    });
                }
                Layer::BatchNorm => cuts.push(KeptIndices {
                    layer,
                    outputs: channels.clone(),
                    inputs: Vec::new(),
                }),
                Layer::Flatten => {
                    if let Shape::Image([_, height, width]) = input {
                        let block = height * width;
                        channels = channels
                            .iter()
                            .flat_map(|channel| channel * block..(channel + 1) * block)
                            .collect();
                    }
                }
                Layer::Relu
                | Layer::MaxPool { .. }
                | Layer::AveragePool { .. }
                | Layer::Dropout { .. } => {}
            }
        }
        cuts
    }
}

#[cfg(test)]
mod tests {
    use super::super::Tensor;
    use super::*;

    /// LeNet's gene, parameter and MAC counts match the paper and hand calculation.
    #[test]
    fn lenet_matches_the_paper() {
        let net = NetworkSpec::lenet(10);
        net.validate().unwrap();
        assert_eq!(net.genes(), 570);
        assert_eq!(net.parameters(), 431_080);
        let weights: u64 = net
            .tensors()
            .iter()
            .filter(|t| t.name.ends_with("weight"))
            .map(|t| t.values())
            .sum();
        assert_eq!(weights, 430_500);
        assert_eq!(net.bytes(), 4 * 431_080);
        assert_eq!(
            net.macs(),
            24 * 24 * 20 * 25 + 8 * 8 * 50 * 20 * 25 + 800 * 500 + 500 * 10
        );
        let names: Vec<String> = net.tensors().into_iter().map(|t| t.name).collect();
        assert_eq!(
            names,
            [
                "0.weight", "0.bias", "3.weight", "3.bias", "7.weight", "7.bias", "9.weight",
                "9.bias"
            ]
        );
    }

    /// Slicing the full network's tensors gives the pruned spec's shapes.
    #[test]
    fn kept_indices_match_pruned_shapes() {
        for name in super::super::PRESET_NAMES {
            let net = NetworkSpec::preset(name, 10).unwrap();
            net.validate().unwrap();
            let mut chromosome = Chromosome::zeros(net.genes());
            (0..net.genes())
                .filter(|gene| gene % 7 < 3 || gene % 11 == 0)
                .for_each(|gene| chromosome.set(gene, true));
            assert!(net.fits(&chromosome));
            let small = net.pruned(&chromosome);
            small.validate().unwrap();
            let tensors = small.tensors();
            for cut in net.kept_indices(&chromosome) {
                let weight = tensors
                    .iter()
                    .find(|t| t.name == format!("{}.weight", cut.layer))
                    .unwrap();
                assert_eq!(weight.shape[0], cut.outputs.len() as u64);
                if let Some(inputs) = weight.shape.get(1) {
                    assert_eq!(*inputs, cut.inputs.len() as u64);
                }
                assert!(cut.outputs.is_sorted() && cut.inputs.is_sorted());
            }
            assert_eq!(
                net.kept_indices(&chromosome).len(),
                tensors
                    .iter()
                    .filter(|t| t.name.ends_with("weight"))
                    .count()
            );
            let counted: u64 = tensors
                .iter()
                .filter(|t| t.is_parameter())
                .map(Tensor::values)
                .sum();
            assert_eq!(small.parameters(), counted);
            assert_eq!(net.pruned(&Chromosome::ones(net.genes())), net);
        }
    }

    /// Pruning across a flatten layer keeps channel-major blocks.
    #[test]
    fn flatten_keeps_blocks() {
        let net = NetworkSpec::lenet(10);
        let mut chromosome = Chromosome::ones(net.genes());
        (20..70).for_each(|gene| chromosome.set(gene, gene == 22));
        let cut = net
            .kept_indices(&chromosome)
            .into_iter()
            .find(|cut| cut.layer == 7)
            .unwrap();
        assert_eq!(cut.inputs, (2 * 16..3 * 16).collect::<Vec<u32>>());
    }

    /// A pruning mask is invalid if it removes a whole layer or has the wrong length.
    #[test]
    fn empty_layers_do_not_fit() {
        let net = NetworkSpec::lenet(10);
        let mut chromosome = Chromosome::ones(net.genes());
        (0..20).for_each(|gene| chromosome.set(gene, false));
        assert!(!net.fits(&chromosome));
        assert!(net.pruned(&chromosome).validate().is_err());
        assert!(!net.fits(&Chromosome::ones(571)));
    }

    /// Invalid network architectures are rejected with the offending layer and the reason.
    #[test]
    fn invalid_networks_are_rejected() {
        let net = |layers: Vec<Layer>| NetworkSpec {
            name: "x".to_owned(),
            input: [1, 8, 8],
            layers,
        };
        let dense = |units| Layer::Dense { units };
        let conv = |filters, kernel, padding| Layer::Conv {
            filters,
            kernel_size: kernel,
            padding,
        };
        let cases = [
            (vec![], "network: expected a dense layer at the end"),
            (vec![dense(10)], "layer 0: dense: expected [features]"),
            (vec![Layer::Flatten, dense(10)], "nothing can be pruned"),
            (
                vec![conv(4, 9, 0), Layer::Flatten, dense(10)],
                "layer 0: conv: output is empty",
            ),
            (
                vec![conv(0, 3, 0), Layer::Flatten, dense(10)],
                "expected filters from 1",
            ),
            (
                vec![conv(u32::MAX, 3, 0), Layer::Flatten, dense(10)],
                "expected filters from 1",
            ),
            (
                vec![conv(4, 0, 0), Layer::Flatten, dense(10)],
                "expected kernel_size from 1",
            ),
            (
                vec![conv(4, 3, 3), Layer::Flatten, dense(10)],
                "expected padding from 0 to 2",
            ),
            (
                vec![Layer::MaxPool { kernel_size: 0 }, Layer::Flatten, dense(10)],
                "expected kernel_size from 1",
            ),
            (
                vec![Layer::Flatten, conv(4, 3, 0)],
                "layer 1: conv: expected [channels, height, width]",
            ),
            (
                vec![conv(4, 3, 0), Layer::Flatten, dense(1)],
                "expected 2 units or more, got 1",
            ),
            (vec![Layer::Relu; 300], "expected at most 256 layers"),
        ];
        for (layers, expected) in cases {
            let message = net(layers).validate().unwrap_err().to_string();
            assert!(
                message.contains(expected),
                "{message} should contain {expected}"
            );
        }
    }
}
