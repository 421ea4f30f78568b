//! Named backbones. Tensor names follow torchvision so that pretrained weights load.

use super::Module;
use evoring_jobs::network::Backbone;

/// Returns the modules of a backbone, which map images to `[batch, embedding_dim]`. `last_stride`
/// is the stride of a ResNet's last stage: 2 as published, or 1 for finer feature maps.
pub fn backbone(backbone: Backbone, last_stride: u32) -> Vec<Module> {
    let mut modules = match backbone {
        Backbone::Small => small(),
        Backbone::ResNet18 => resnet([2, 2, 2, 2], basic_block, last_stride),
        Backbone::ResNet50 => resnet([3, 4, 6, 3], bottleneck, last_stride),
        Backbone::MobileNetV2 => mobilenet_v2(),
    };
    modules.push(Module::GlobalAvgPool);
    modules
}

/// Creates a convolution without bias and with "same" padding.
fn conv(name: String, [inputs, filters]: [u32; 2], kernel: u32, stride: u32) -> Module {
    Module::Conv {
        name,
        inputs,
        filters,
        kernel,
        stride,
        padding: kernel / 2,
        groups: 1,
        has_bias: false,
    }
}

fn norm(name: String, channels: u32) -> Module {
    Module::BatchNorm { name, channels }
}

/// Builds a backbone of four 3 × 3 convolutions, for images a few dozen pixels wide.
fn small() -> Vec<Module> {
    let mut modules = Vec::new();
    let mut inputs = 3;
    for (stage, (filters, stride)) in [(16, 2), (32, 2), (64, 2), (128, 1)]
        .into_iter()
        .enumerate()
    {
        let name = |part: usize| format!("stages.{}", 3 * stage + part);
        modules.push(conv(name(0), [inputs, filters], 3, stride));
        modules.extend([norm(name(1), filters), Module::Relu]);
        inputs = filters;
    }
    modules
}

/// Residual block builder: takes name, input channels, width and stride; returns modules and output
/// channels.
type Block = fn(&str, u32, u32, u32) -> (Vec<Module>, u32);

/// Builds a ResNet. See He et al., *Deep Residual Learning*, 2015, table 1.
fn resnet(blocks: [u32; 4], block: Block, last_stride: u32) -> Vec<Module> {
    let mut modules = vec![
        conv("conv1".to_owned(), [3, 64], 7, 2),
        norm("bn1".to_owned(), 64),
        Module::Relu,
        Module::MaxPool {
            size: 3,
            stride: 2,
            padding: 1,
        },
    ];
    let (mut inputs, mut width) = (64, 64);
    for (stage, stride) in [1, 2, 2, last_stride].into_iter().enumerate() {
        for number in 0..blocks[stage] {
            let name = format!("layer{}.{number}", stage + 1);
            let stride = if number == 0 { stride } else { 1 };
            let (body, outputs) = block(&name, inputs, width, stride);
            let mut shortcut = Vec::new();
            if stride != 1 || inputs != outputs {
                shortcut.push(conv(
                    format!("{name}.downsample.0"),
                    [inputs, outputs],
                    1,
                    stride,
                ));
                shortcut.push(norm(format!("{name}.downsample.1"), outputs));
            }
            modules.extend([Module::Sum(body, shortcut), Module::Relu]);
            inputs = outputs;
        }
        width *= 2;
    }
    modules
}

/// Builds the residual branch of a basic block: two 3 × 3 convolutions.
fn basic_block(name: &str, inputs: u32, width: u32, stride: u32) -> (Vec<Module>, u32) {
    let body = vec![
        conv(format!("{name}.conv1"), [inputs, width], 3, stride),
        norm(format!("{name}.bn1"), width),
        Module::Relu,
        conv(format!("{name}.conv2"), [width, width], 3, 1),
        norm(format!("{name}.bn2"), width),
    ];
    (body, width)
}

/// Builds the residual branch of a bottleneck block: 1 × 1, 3 × 3 and 1 × 1 convolutions. As in
/// torchvision, the 3 × 3 convolution has the stride.
fn bottleneck(name: &str, inputs: u32, width: u32, stride: u32) -> (Vec<Module>, u32) {
    let outputs = 4 * width;
    let body = vec![
        conv(format!("{name}.conv1"), [inputs, width], 1, 1),
        norm(format!("{name}.bn1"), width),
        Module::Relu,
        conv(format!("{name}.conv2"), [width, width], 3, stride),
        norm(format!("{name}.bn2"), width),
        Module::Relu,
        conv(format!("{name}.conv3"), [width, outputs], 1, 1),
        norm(format!("{name}.bn3"), outputs),
    ];
    (body, outputs)
}

/// Builds MobileNetV2. See Sandler et al., *MobileNetV2*, 2018, table 2.
fn mobilenet_v2() -> Vec<Module> {
    /// MobileNetV2 stages: expansion factor, output channels, block count and first block's stride.
    const STAGES: [[u32; 4]; 7] = [
        [1, 16, 1, 1],
        [6, 24, 2, 2],
        [6, 32, 3, 2],
        [6, 64, 4, 2],
        [6, 96, 3, 1],
        [6, 160, 3, 2],
        [6, 320, 1, 1],
    ];
    let activated = |name: String, channels: [u32; 2], kernel: u32, stride: u32| {
        let norm = norm(format!("{name}.1"), channels[1]);
        [
            conv(format!("{name}.0"), channels, kernel, stride),
            norm,
            Module::Relu6,
        ]
    };
    let mut modules = activated("features.0".to_owned(), [3, 32], 3, 2).to_vec();
    let (mut inputs, mut block) = (32, 1);
    for [expansion, outputs, blocks, first_stride] in STAGES {
        for number in 0..blocks {
            let stride = if number == 0 { first_stride } else { 1 };
            let width = expansion * inputs;
            let (mut body, mut part) = (Vec::new(), 0);
            let mut name = || {
                part += 1;
                format!("features.{block}.conv.{}", part - 1)
            };
            if expansion > 1 {
                body.extend(activated(name(), [inputs, width], 1, 1));
            }
            let mut deep = activated(name(), [width, width], 3, stride);
            if let Module::Conv { groups, .. } = &mut deep[0] {
                *groups = width;
            }
            body.extend(deep);
            body.push(conv(name(), [width, outputs], 1, 1));
            body.push(norm(name(), outputs));
            if stride == 1 && inputs == outputs {
                modules.push(Module::Sum(body, Vec::new()));
            } else {
                modules.extend(body);
            }
            (inputs, block) = (outputs, block + 1);
        }
    }
    modules.extend(activated("features.18".to_owned(), [inputs, 1280], 1, 1));
    modules
}
