//! Multiplies slices by a constant in GF(2^8), with the widest vector instructions that this processor has.
//!
//! The vector code of `reed-solomon-erasure` is fixed to one processor when it is compiled, so only the portable code
//! of that crate is used. A [`Kernel`] is chosen at run time instead. Multiplication distributes over XOR, so the
//! product of a byte is the XOR of the products of its two halves. A vector instruction looks up 16 or 32 such halves
//! at once in a table of 16 bytes.
//!
//! Source: J. S. Plank, K. M. Greenan and E. L. Miller, "Screaming Fast Galois Field Arithmetic Using Intel SIMD
//! Instructions", 2013.

use reed_solomon_erasure::galois_8;

/// Bytes that a vector kernel processes in one step: a cache line. The portable code does the rest of a slice.
const BLOCK_BYTES: usize = 64;

type Block = [u8; BLOCK_BYTES];

/// Code that this processor can run. Only [`Kernel::available`] makes one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Kernel(Instructions);

#[derive(Debug, Clone, Copy)]
enum Instructions {
    #[cfg(target_arch = "x86_64")]
    Avx2,
    /// Atoms and Celerons have no AVX2.
    #[cfg(target_arch = "x86_64")]
    Ssse3,
    #[cfg(target_arch = "aarch64")]
    Neon,
    Portable,
}

impl Kernel {
    /// The fastest kernel for this processor.
    pub(super) fn fastest() -> Self {
        Self::available()
            .next()
            .expect("the portable kernel runs everywhere")
    }

    /// The kernels that this processor can run, the fastest first.
    fn available() -> impl Iterator<Item = Self> {
        [
            #[cfg(target_arch = "x86_64")]
            is_x86_feature_detected!("avx2").then_some(Instructions::Avx2),
            #[cfg(target_arch = "x86_64")]
            is_x86_feature_detected!("ssse3").then_some(Instructions::Ssse3),
            #[cfg(target_arch = "aarch64")]
            std::arch::is_aarch64_feature_detected!("neon").then_some(Instructions::Neon),
            Some(Instructions::Portable),
        ]
        .into_iter()
        .flatten()
        .map(Self)
    }

    /// Sets `output` to `factor * input`. Panics if their lengths differ.
    pub(super) fn multiply(self, factor: u8, input: &[u8], output: &mut [u8]) {
        let done = self.whole_blocks::<false>(&Products::of(factor), input, output);
        galois_8::mul_slice(factor, &input[done..], &mut output[done..]);
    }

    /// Adds `factor * input` to `output`. Panics if their lengths differ.
    pub(super) fn multiply_add(self, factor: u8, input: &[u8], output: &mut [u8]) {
        let done = self.whole_blocks::<true>(&Products::of(factor), input, output);
        galois_8::mul_slice_xor(factor, &input[done..], &mut output[done..]);
    }

    /// Prepares multiplications that use no table of the library.
    pub(super) fn computed(self, factor: u8) -> ComputedFactor {
        ComputedFactor {
            kernel: self,
            products: Products::by(|byte| product(factor, byte)),
        }
    }

    /// Processes what vector instructions can, and returns the number of these bytes.
    #[expect(
        unsafe_code,
        reason = "code for optional instructions has no safe caller"
    )]
    fn whole_blocks<const ADD: bool>(
        self,
        products: &Products,
        input: &[u8],
        output: &mut [u8],
    ) -> usize {
        assert_eq!(input.len(), output.len(), "lengths of input and output");
        let input = input.as_chunks().0;
        let output = output.as_chunks_mut().0;
        let kernel: unsafe fn(&Products, &[Block], &mut [Block]) = match self.0 {
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx2 => x86::avx2::<ADD>,
            #[cfg(target_arch = "x86_64")]
            Instructions::Ssse3 => x86::ssse3::<ADD>,
            #[cfg(target_arch = "aarch64")]
            Instructions::Neon => arm::neon::<ADD>,
            Instructions::Portable => return 0,
        };
        // SAFETY: `available` has found the instructions of this kernel in the processor.
        unsafe { kernel(products, input, output) };
        input.len() * BLOCK_BYTES
    }
}

/// Multiplies two bytes by shifts, without a table.
pub(super) fn product(mut factor: u8, other: u8) -> u8 {
    let mut result = 0;
    for bit in 0..8 {
        result ^= factor * ((other >> bit) & 1);
        factor = (factor << 1) ^ ((factor >> 7) * 0x1d);
    }
    result
}

/// A factor whose products come from [`product`].
pub(super) struct ComputedFactor {
    kernel: Kernel,
    products: Products,
}

impl ComputedFactor {
    /// Like [`Kernel::multiply_add`].
    pub(super) fn multiply_add(&self, input: &[u8], output: &mut [u8]) {
        let Products { low, high } = &self.products;
        let done = self
            .kernel
            .whole_blocks::<true>(&self.products, input, output);
        for (input, output) in input[done..].iter().zip(&mut output[done..]) {
            *output ^= low[usize::from(input & 0x0f)] ^ high[usize::from(input >> 4)];
        }
    }
}

/// The products of one factor with all values of the low and of the high four bits of a byte.
struct Products {
    low: [u8; 16],
    high: [u8; 16],
}

impl Products {
    fn of(factor: u8) -> Self {
        Self::by(|byte| galois_8::mul(factor, byte))
    }

    fn by(multiply: impl Fn(u8) -> u8) -> Self {
        let mut low = [0; 16];
        let mut high = [0; 16];
        for half in 0..16 {
            low[usize::from(half)] = multiply(half);
            high[usize::from(half)] = multiply(half << 4);
        }
        Self { low, high }
    }
}

#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "vectors are loaded and stored through pointers")]
mod x86 {
    use super::{BLOCK_BYTES, Block, Products};
    use std::arch::x86_64::{
        __m128i, _mm_and_si128, _mm_loadu_si128, _mm_set1_epi8, _mm_shuffle_epi8, _mm_srli_epi64,
        _mm_storeu_si128, _mm_xor_si128, _mm256_and_si256, _mm256_broadcastsi128_si256,
        _mm256_loadu_si256, _mm256_set1_epi8, _mm256_shuffle_epi8, _mm256_srli_epi64,
        _mm256_storeu_si256, _mm256_xor_si256,
    };

    fn load(table: &[u8; 16]) -> __m128i {
        // SAFETY: the table has 16 bytes, and the load needs no alignment.
        unsafe { _mm_loadu_si128(table.as_ptr().cast()) }
    }

    #[target_feature(enable = "avx2")]
    pub(super) fn avx2<const ADD: bool>(
        products: &Products,
        input: &[Block],
        output: &mut [Block],
    ) {
        let low = _mm256_broadcastsi128_si256(load(&products.low));
        let high = _mm256_broadcastsi128_si256(load(&products.high));
        let mask = _mm256_set1_epi8(0x0f);
        for (input, output) in input.iter().zip(output) {
            for vector in 0..BLOCK_BYTES / 32 {
                // SAFETY: each vector lies within its block, and these loads and stores need no alignment.
                unsafe {
                    let bytes = _mm256_loadu_si256(input.as_ptr().add(vector * 32).cast());
                    let target = output.as_mut_ptr().add(vector * 32).cast();
                    let shifted = _mm256_srli_epi64::<4>(bytes);
                    let mut product = _mm256_xor_si256(
                        _mm256_shuffle_epi8(low, _mm256_and_si256(bytes, mask)),
                        _mm256_shuffle_epi8(high, _mm256_and_si256(shifted, mask)),
                    );
                    if ADD {
                        product = _mm256_xor_si256(product, _mm256_loadu_si256(target));
                    }
                    _mm256_storeu_si256(target, product);
                }
            }
        }
    }

    #[target_feature(enable = "ssse3")]
    pub(super) fn ssse3<const ADD: bool>(
        products: &Products,
        input: &[Block],
        output: &mut [Block],
    ) {
        let low = load(&products.low);
        let high = load(&products.high);
        let mask = _mm_set1_epi8(0x0f);
        for (input, output) in input.iter().zip(output) {
            for vector in 0..BLOCK_BYTES / 16 {
                // SAFETY: each vector lies within its block, and these loads and stores need no alignment.
                unsafe {
                    let bytes = _mm_loadu_si128(input.as_ptr().add(vector * 16).cast());
                    let target = output.as_mut_ptr().add(vector * 16).cast();
                    let shifted = _mm_srli_epi64::<4>(bytes);
                    let mut product = _mm_xor_si128(
                        _mm_shuffle_epi8(low, _mm_and_si128(bytes, mask)),
                        _mm_shuffle_epi8(high, _mm_and_si128(shifted, mask)),
                    );
                    if ADD {
                        product = _mm_xor_si128(product, _mm_loadu_si128(target));
                    }
                    _mm_storeu_si128(target, product);
                }
            }
        }
    }
}

#[cfg(target_arch = "aarch64")]
#[expect(unsafe_code, reason = "vectors are loaded and stored through pointers")]
mod arm {
    use super::{BLOCK_BYTES, Block, Products};
    use std::arch::aarch64::{
        vandq_u8, vdupq_n_u8, veorq_u8, vld1q_u8, vqtbl1q_u8, vshrq_n_u8, vst1q_u8,
    };

    #[target_feature(enable = "neon")]
    pub(super) fn neon<const ADD: bool>(
        products: &Products,
        input: &[Block],
        output: &mut [Block],
    ) {
        // SAFETY: the table has 16 bytes, and the load needs no alignment.
        let low = unsafe { vld1q_u8(products.low.as_ptr()) };
        // SAFETY: as for the other table.
        let high = unsafe { vld1q_u8(products.high.as_ptr()) };
        let mask = vdupq_n_u8(0x0f);
        for (input, output) in input.iter().zip(output) {
            for vector in 0..BLOCK_BYTES / 16 {
                // SAFETY: each vector lies within its block, and these loads and stores need no alignment.
                unsafe {
                    let bytes = vld1q_u8(input.as_ptr().add(vector * 16));
                    let target = output.as_mut_ptr().add(vector * 16);
                    let mut product = veorq_u8(
                        vqtbl1q_u8(low, vandq_u8(bytes, mask)),
                        vqtbl1q_u8(high, vshrq_n_u8::<4>(bytes)),
                    );
                    if ADD {
                        product = veorq_u8(product, vld1q_u8(target));
                    }
                    vst1q_u8(target, product);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{BLOCK_BYTES, Kernel, galois_8};
    use proptest::collection::vec;
    use proptest::prelude::{any, proptest};

    /// Compares both operations of every kernel with the library's multiplication of single bytes.
    fn check(factor: u8, input: &[u8], before: &[u8], output_offset: usize) {
        let products = input.iter().map(|byte| galois_8::mul(factor, *byte));
        let products: Vec<u8> = products.collect();
        let sums: Vec<u8> = products.iter().zip(before).map(|(a, b)| a ^ b).collect();
        let margin = vec![0xa5; output_offset];
        let framed = |bytes: &[u8]| [&margin, bytes, &margin].concat();
        let inside = output_offset..output_offset + input.len();
        for kernel in Kernel::available() {
            let mut output = framed(before);
            kernel.multiply_add(factor, input, &mut output[inside.clone()]);
            assert_eq!(output, framed(&sums), "{kernel:?} adds");
            let mut computed = framed(before);
            (kernel.computed(factor)).multiply_add(input, &mut computed[inside.clone()]);
            assert_eq!(computed, output, "{kernel:?} adds without tables");
            kernel.multiply(factor, input, &mut output[inside.clone()]);
            assert_eq!(output, framed(&products), "{kernel:?} multiplies");
        }
    }

    #[test]
    fn every_kernel_knows_every_product() {
        let bytes: Vec<u8> = (0..=u8::MAX).collect();
        for factor in 0..=u8::MAX {
            check(factor, &bytes, &[0x3c; 256], 0);
        }
    }

    proptest! {
        #[test]
        fn every_kernel_agrees_with_the_library_at_any_length_and_alignment(
            factor: u8,
            pairs in vec(any::<(u8, u8)>(), 0..5 * BLOCK_BYTES),
            input_offset in 0..BLOCK_BYTES,
            output_offset in 0..BLOCK_BYTES,
        ) {
            let (input, before): (Vec<u8>, Vec<u8>) = pairs.into_iter().unzip();
            let start = input_offset.min(input.len());
            check(factor, &input[start..], &before[start..], output_offset);
        }
    }
}
