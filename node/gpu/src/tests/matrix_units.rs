//! The software device has no matrix units. So these tests replace the three operations of cooperative
//! matrices in `matrix.wgsl` by functions, and run the rest of it unchanged.

use wgpu::naga::valid::{Capabilities, ValidationFlags, Validator};

use super::*;

/// A factor is the position of its first line. Each lane has half of a line of a block of sums.
const EMULATION: &str = "
var<private> own_lane: u32;
alias Sums = array<vec4f, 2>;
fn multiply_add(left: u32, right: u32, sums: Sums) -> Sums {
    var result = sums;
    for (var column = 0u; column < 8u; column++) {
        for (var i = 0u; i < 4u; i++) {
            let query = lines[left + own_lane / 2u * LINE + i];
            let row = lines[right + (own_lane % 2u * 8u + column) * LINE + i];
            result[column / 4u][column % 4u] += dot(vec4f(query), vec4f(row));
        }
    }
    return result;
}
fn store(sums: Sums, at: u32, stride: u32) {
    lane_sums[at + own_lane / 2u * stride + own_lane % 2u * 2u] = sums[0];
    lane_sums[at + own_lane / 2u * stride + own_lane % 2u * 2u + 1u] = sums[1];
}
";

fn emulated_source() -> String {
    let mut source = SHADERS.matrix.to_owned();
    for (real, emulated) in [
        ("enable wgpu_cooperative_matrix;", ""),
        ("coopLoadT<coop_mat16x16<f16, A>>(&lines[", "("),
        ("coopLoad<coop_mat16x16<f16, B>>(&lines[", "("),
        ("], LINE)", ")"),
        ("coop_mat16x16<f16, A>", "u32"),
        ("coop_mat16x16<f32, C>", "Sums"),
        ("coopMultiplyAdd", "multiply_add"),
        ("coopStoreT", "store"),
        ("&lane_sums[", "("),
        ("], SUM_LINE)", "), SUM_LINE)"),
        ("let subgroup = ", "own_lane = lane % 32u; let subgroup = "),
    ] {
        assert!(source.contains(real), "{real}");
        source = source.replace(real, emulated);
    }
    source + EMULATION
}

fn open_emulated(matrix: &str) -> Gpu {
    let shaders = Shaders { matrix, matrix_features: |_| Some(wgpu::Features::SHADER_F16), ..SHADERS };
    let gpu = Gpu::with_shaders(&options(64), shaders);
    assert_eq!(gpu.failure(), None);
    gpu
}

fn queries_per_tile(gpu: &Gpu) -> Vec<usize> {
    gpu.working().unwrap().driver.kernels.scans.iter().map(|scan| scan.queries).collect()
}

#[test]
fn real_shader_is_valid() {
    for tile in kernels::MATRIX_TILES {
        let module = wgpu::naga::front::wgsl::parse_str(&tile.source(SHADERS)).unwrap();
        Validator::new(ValidationFlags::all(), Capabilities::all()).validate(&module).unwrap();
        let variables = module.global_variables.iter().map(|(_, variable)| variable);
        let shared = variables.filter(|variable| variable.space == wgpu::naga::AddressSpace::WorkGroup);
        let bytes: u32 = shared.map(|variable| module.types[variable.ty].inner.size(module.to_ctx())).sum();
        assert!(bytes <= kernels::MATRIX_WORKGROUP_BYTES, "{bytes}");
    }
}

#[test]
fn tiles_return_the_lowest_products() {
    let gpu = open_emulated(&emulated_source());
    assert_eq!(queries_per_tile(&gpu), [1, 8, 32, 128]);
    conformance::assert_lowest_products(&gpu);
}

#[test]
fn device_with_faulty_matrix_units_uses_packed_products() {
    let gpu = open_emulated(&emulated_source().replace("+= dot(", "-= dot("));
    assert_eq!(queries_per_tile(&gpu), [1, 8]);
    assert!(answers(&gpu, Sample::random(1_000, 32, Distance::Dot, 1).block().unwrap()));
}
