/* The whole kernel without Python, so that a plain C program can test it on another processor. */

#include <math.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "chain.h"

#if defined(__x86_64__) && defined(__GNUC__)
#include <immintrin.h>
#define HAS_VARIANTS
#elif defined(__aarch64__) && defined(__GNUC__)
#include <arm_neon.h>
#define HAS_VARIANTS
#endif

/* Memory for a step, which all steps use in turn. */
typedef struct {
    /* For each layer: the address of each example of its input; its output [size, outputs padded]; and the gradient of
     * the loss with respect to this output. */
    const float ***rows;
    float **outputs, **output_gradients;
    /* Addresses of the rows of W, and of the rows of an output's gradient. */
    const float **weight_rows, **gradient_rows;
    float *scale, *ones;
    float *losses;   /* [size, 2]: the loss of an example is the first number plus the logarithm of the second */
    float *partial;  /* [outputs or size, BAND]: sums that lack some groups of terms */
    uint64_t *marks; /* [groups, outputs]: a bit for each example of a group, set if its term is not 0 */
    float *gradient; /* [parameters], for steps with extras */
} scratch_t;

/* Add the mean loss of the last step, and 1, to total [2]; it may be NULL. The examples that are no padding have the same
 * scale. Logarithms are taken of products, because one for each example would slow down small models. */
static void add_loss(double *total, const scratch_t *scratch, const float *scale, int64_t size) {
    if (!total)
        return;
    double sum = 0, product = 1, weight = 0;
    for (int64_t m = 0; m < size; m++) {
        if (!scale[m])
            continue;
        weight = scale[m], sum += scratch->losses[2 * m], product *= scratch->losses[2 * m + 1];
        if (product > 1e200)
            sum += log(product), product = 1;
    }
    total[0] += weight * (sum + log(product)), total[1] += 1;
}

/* The same code is compiled for each instruction set: it is included after the header with the operations of this set.
 * VARIANT(name) adds the name of the instruction set to a function's name. FOR_VARIANT compiles a function for the
 * instruction set, and INLINE also inlines it. */
#if defined(HAS_VARIANTS) && defined(__x86_64__)
#include "eight.h"

#include "avx512.h"
#include "products.h"
#include "sparse.h"
#include "winograd.h"
#include "steps.h"

#include "avx2.h"
#include "products.h"
#include "sparse.h"
#include "winograd.h"
#include "steps.h"
#elif defined(HAS_VARIANTS)
#include "neon.h"
#include "products.h"
#include "sparse.h"
#include "winograd.h"
#include "steps.h"
#endif

#include "convolution.h"
#include "normalisation.h"

/* The functions that are compiled for every instruction set. */
typedef struct {
    const char *name;
    int (*train)(const chain_t *, const training_t *, scratch_t *);
    void (*forward)(const layer_t *, const float *, const float *const *, int64_t, float *);
    void (*input_gradient)(const layer_t *, const float *, const float *, int64_t, int64_t, float *, int64_t,
                           scratch_t *);
    void (*parameter_gradient)(const layer_t *, float *, int, const float *, int64_t, const float *const *, int64_t,
                               scratch_t *);
    void (*corrected_step)(float *, const float *, const float *, float *, float, extras_t, correction_t, int64_t,
                           int64_t);
    void (*correct)(float *, const float *, const float *, float, correction_t, int64_t);
    int (*winograd)(const winograd_t *, const float *);
    int (*winograd_gradient)(const winograd_t *);
} variant_t;

/* ---- memory ----------------------------------------------------------------------------------------- */

static void free_scratch(scratch_t *scratch, int64_t layers) {
    for (int64_t l = 0; l < layers; l++) {
        if (scratch->rows)
            free(scratch->rows[l]);
        if (scratch->outputs)
            free(scratch->outputs[l]);
        if (scratch->output_gradients)
            free(scratch->output_gradients[l]);
    }
    free(scratch->rows), free(scratch->outputs), free(scratch->output_gradients);
    free(scratch->weight_rows), free(scratch->gradient_rows), free(scratch->scale), free(scratch->ones),
        free(scratch->gradient);
    free(scratch->partial), free(scratch->marks), free(scratch->losses);
}

/* Allocate memory for batches of `size` examples, and for a gradient if needed. Returns 0 if there is not enough. */
static int make_scratch(scratch_t *scratch, const chain_t *chain, int64_t size, int gradient) {
    const size_t layers = (size_t)chain->layers, rows = (size_t)size;
    size_t widest = 0;
    memset(scratch, 0, sizeof *scratch);
    scratch->rows = calloc(layers, sizeof *scratch->rows);
    scratch->outputs = calloc(layers, sizeof *scratch->outputs);
    scratch->output_gradients = calloc(layers, sizeof *scratch->output_gradients);
    if (!scratch->rows || !scratch->outputs || !scratch->output_gradients)
        return 0;
    for (size_t l = 0; l < layers; l++) {
        const size_t width = (size_t)padded(chain->layer[l].outputs);
        if (width > widest)
            widest = width;
        scratch->rows[l] = calloc(rows, sizeof **scratch->rows);
        scratch->outputs[l] = calloc(rows * width, sizeof(float));
        scratch->output_gradients[l] = calloc(rows * width, sizeof(float));
        if (!scratch->rows[l] || !scratch->outputs[l] || !scratch->output_gradients[l])
            return 0;
        for (size_t m = 0; l && m < rows; m++) {
            scratch->rows[l][m] = scratch->outputs[l - 1] + m * (size_t)padded(chain->layer[l].inputs);
        }
    }
    scratch->weight_rows = calloc(widest, sizeof *scratch->weight_rows);
    scratch->gradient_rows = calloc(rows, sizeof *scratch->gradient_rows);
    scratch->scale = calloc(rows, sizeof *scratch->scale);
    scratch->losses = calloc(2 * rows, sizeof *scratch->losses);
    scratch->ones = calloc(1, sizeof *scratch->ones);
    scratch->partial = aligned_alloc(64, (widest > rows ? widest : rows) * BAND * sizeof(float));
    scratch->marks = malloc((rows / GROUP + 1) * widest * sizeof *scratch->marks);
    if (!scratch->weight_rows || !scratch->gradient_rows || !scratch->scale || !scratch->ones || !scratch->partial ||
        !scratch->marks || !scratch->losses)
        return 0;
    scratch->ones[0] = 1.0f;
    if (gradient)
        scratch->gradient = aligned_alloc(64, (size_t)padded(chain->parameters) * sizeof *scratch->gradient);
    return !gradient || scratch->gradient;
}

/* ---- instruction sets -------------------------------------------------------------------------------- */

#define FUNCTIONS(set)                                                                                                 \
    {#set, train_##set, forward_##set, input_gradient_##set, parameter_gradient_##set, corrected_step_##set,           \
     correct_##set, winograd_##set, winograd_gradient_##set}

/* Returns the instruction sets that this machine has, the fastest first. The last entry has no name. */
static const variant_t *supported_variants(void) {
#if defined(HAS_VARIANTS) && defined(__x86_64__)
    static const variant_t all[] = {FUNCTIONS(avx512), FUNCTIONS(avx2), {0}};
    __builtin_cpu_init();
    if (!__builtin_cpu_supports("avx2") || !__builtin_cpu_supports("fma"))
        return all + 2;
    const int has_avx512 =
        __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl");
    return has_avx512 ? all : all + 1;
#elif defined(HAS_VARIANTS) /* every ARM processor of 64 bits has NEON */
    static const variant_t all[] = {FUNCTIONS(neon), {0}};
    return all;
#else
    static const variant_t none = {0};
    return &none;
#endif
}
