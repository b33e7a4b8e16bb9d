/* BatchNorm or GroupNorm with ReLU, and optionally 2x2 max-pooling, as one layer.
 *
 * Both normalise sets of numbers: BatchNorm one channel of all examples, GroupNorm several channels of one example. Images
 * are dense [size, height, width, channels], and the channels fill whole registers. As in convolution.h, all processors
 * get the same bits. */

typedef struct {
    int64_t size, channels, height, width; /* of the input */
    int64_t examples, group;               /* a set has so many examples, and so many channels of each */
    int64_t window;                        /* 2 with pooling, else 1 */
    double eps;
    const float *inputs, *weight, *bias;
    float *mean, *variance; /* [size / examples, channels]: those of each channel's set; the variance is the biased one */
    float *outputs;
} normalisation_t;

#ifdef HAS_VARIANTS
#define INLINE FOR_EIGHT static inline __attribute__((always_inline))

/* For eight channels of an example: the output before ReLU is (x - mean) * scale + bias. */
typedef struct {
    eight_t mean, scale, bias;
} affine_t;

INLINE double reciprocal_deviation(const normalisation_t *n, int64_t at) { return 1 / sqrt(n->variance[at] + n->eps); }

INLINE affine_t affine_of(const normalisation_t *n, int64_t example, int64_t channel) {
    const int64_t at = example / n->examples * n->channels + channel;
    float scale[8];
    for (int i = 0; i < 8; i++)
        scale[i] = (float)(n->weight[channel + i] * reciprocal_deviation(n, at + i));
    return (affine_t){eight_load(n->mean + at), eight_load(scale), eight_load(n->bias + channel)};
}

INLINE eight_t normalised(affine_t a, const float *x) {
    return eight_multiply_add(eight_subtract(eight_load(x), a.mean), a.scale, a.bias);
}

/* Add the sums of an image to totals [8]. Floats only sum a row, or the rows, so large batches lose no precision. */
INLINE void add_to_totals(double *totals, eight_t sums) {
    float numbers[8];
    eight_store(numbers, sums);
    for (int i = 0; i < 8; i++)
        totals[i] += numbers[i];
}

/* Write the mean of x - centre, or of its square, over each set to `result`. `totals` has room for the channels. */
INLINE void average(const normalisation_t *n, const float *centres, int squares, float *result, double *totals) {
    const int64_t line = n->width * n->channels;
    for (int64_t block = 0; block < n->size / n->examples; block++) {
        memset(totals, 0, (size_t)n->channels * sizeof *totals);
        for (int64_t example = block * n->examples; example < (block + 1) * n->examples; example++) {
            for (int64_t channel = 0; channel < n->channels; channel += 8) {
                const eight_t centre = squares ? eight_load(centres + block * n->channels + channel) : eight_zero();
                const float *row = n->inputs + example * n->height * line + channel;
                eight_t of_image = eight_zero();
                for (int64_t y = 0; y < n->height; y++, row += line) {
                    eight_t of_row = eight_zero();
                    for (int64_t at = 0; at < line; at += n->channels) {
                        const eight_t x = eight_subtract(eight_load(row + at), centre);
                        of_row = squares ? eight_multiply_add(x, x, of_row) : eight_add(x, of_row);
                    }
                    of_image = eight_add(of_image, of_row);
                }
                add_to_totals(totals + channel, of_image);
            }
        }
        for (int64_t first = 0; first < n->channels; first += n->group) {
            double total = 0;
            for (int64_t channel = first; channel < first + n->group; channel++)
                total += totals[channel];
            for (int64_t channel = first; channel < first + n->group; channel++)
                result[block * n->channels + channel] = (float)(total / (n->examples * n->group * n->height * n->width));
        }
    }
}

/* Write `outputs`; with `measures`, first `mean` and `variance`. Returns 0 if there is not enough memory. */
FOR_EIGHT static int normalise(const normalisation_t *n, int measures) {
    if (measures) {
        double *totals = malloc((size_t)n->channels * sizeof *totals);
        if (!totals)
            return 0;
        /* In two passes, because the mean of the squares would lose a variance that is small beside the mean. */
        average(n, NULL, 0, n->mean, totals);
        average(n, n->mean, 1, n->variance, totals);
        free(totals);
    }
    const int64_t line = n->width * n->channels, rows = n->height / n->window, columns = n->width / n->window;
    const int64_t others[] = {n->channels, line, line + n->channels}; /* the further pixels of a window */
    for (int64_t example = 0; example < n->size; example++) {
        for (int64_t channel = 0; channel < n->channels; channel += 8) {
            const affine_t a = affine_of(n, example, channel);
            float *output = n->outputs + example * rows * columns * n->channels + channel;
            for (int64_t y = 0; y < rows; y++) {
                const float *corner = n->inputs + (example * n->height + y * n->window) * line + channel;
                for (int64_t x = 0; x < columns; x++, corner += n->window * n->channels, output += n->channels) {
                    eight_t largest = normalised(a, corner);
                    for (int i = 0; n->window == 2 && i < 3; i++) {
                        const eight_t pixel = normalised(a, corner + others[i]);
                        largest = eight_where(eight_exceeds(pixel, largest), pixel, largest);
                    }
                    eight_store(output, eight_maximum(eight_zero(), largest));
                }
            }
        }
    }
    return 1;
}

/* Write the gradient before ReLU and pooling to `below`, for eight channels of an example. Adds its sum to plain [8], and
 * the sum of its products with x - mean to centred [8]. */
INLINE void unpool(const normalisation_t *n, int64_t example, int64_t channel, const float *gradient, float *below,
                   double *plain, double *centred) {
    const int64_t line = n->width * n->channels, rows = n->height / n->window, columns = n->width / n->window;
    const int64_t pixels[] = {0, n->channels, line, line + n->channels};
    const affine_t a = affine_of(n, example, channel);
    const eight_t zero = eight_zero();
    int64_t output = example * rows * columns * n->channels + channel;
    eight_t plain_of_image = zero, centred_of_image = zero;
    for (int64_t y = 0; y < rows; y++) {
        int64_t corner = (example * n->height + y * n->window) * line + channel;
        eight_t plain_of_row = zero, centred_of_row = zero;
        for (int64_t x = 0; x < columns; x++, corner += n->window * n->channels, output += n->channels) {
            const eight_t largest = eight_load(n->outputs + output);
            eight_t left = eight_where(eight_exceeds(largest, zero), eight_load(gradient + output), zero);
            plain_of_row = eight_add(plain_of_row, left);
            for (int i = 0; i < n->window * n->window; i++) { /* as in torch, the first of equal pixels gets it all */
                const float *pixel = n->inputs + corner + pixels[i];
                const eight_t loses = eight_exceeds(largest, normalised(a, pixel)), own = eight_where(loses, zero, left);
                left = eight_where(loses, left, zero);
                eight_store(below + corner + pixels[i], own);
                centred_of_row = eight_multiply_add(own, eight_subtract(eight_load(pixel), a.mean), centred_of_row);
            }
        }
        plain_of_image = eight_add(plain_of_image, plain_of_row);
        centred_of_image = eight_add(centred_of_image, centred_of_row);
    }
    add_to_totals(plain, plain_of_image), add_to_totals(centred, centred_of_image);
}

/* Write the gradients of the inputs to `below`, and those of the weights and biases to parameters [2, channels], given
 * the gradient of `outputs`. Returns 0 if there is not enough memory.
 *
 * With the gradient g before ReLU and pooling, r = 1 / sqrt(variance + eps), and means over the set, that of x is
 * r weight g - r mean(weight g) - r^3 mean(weight g (x - mean)) (x - mean). */
FOR_EIGHT static int normalise_back(const normalisation_t *n, const float *gradient, float *below, float *parameters) {
    const int64_t channels = n->channels, image = n->height * n->width * channels;
    const double count = (double)(n->examples * n->group * n->height * n->width);
    double *plain = malloc((size_t)channels * 2 * (sizeof(double) + sizeof(float)));
    if (!plain)
        return 0;
    double *centred = plain + channels;
    float *shift = (float *)(centred + channels), *slope = shift + channels;
    memset(parameters, 0, (size_t)(2 * channels) * sizeof *parameters);
    if (n->height % n->window || n->width % n->window) /* the last row or column is in no window */
        memset(below, 0, (size_t)(n->size * image) * sizeof *below);
    for (int64_t block = 0; block < n->size / n->examples; block++) {
        const int64_t begin = block * n->examples, end = begin + n->examples;
        memset(plain, 0, (size_t)(2 * channels) * sizeof *plain);
        for (int64_t example = begin; example < end; example++) {
            for (int64_t channel = 0; channel < channels; channel += 8)
                unpool(n, example, channel, gradient, below, plain + channel, centred + channel);
        }
        for (int64_t first = 0; first < channels; first += n->group) {
            const double r = reciprocal_deviation(n, block * channels + first);
            double plain_of_set = 0, centred_of_set = 0;
            for (int64_t c = first; c < first + n->group; c++) {
                plain_of_set += n->weight[c] * plain[c], centred_of_set += n->weight[c] * centred[c];
                parameters[c] += (float)(r * centred[c]), parameters[channels + c] += (float)plain[c];
            }
            for (int64_t c = first; c < first + n->group; c++)
                shift[c] = (float)(-r * plain_of_set / count), slope[c] = (float)(-r * r * r * centred_of_set / count);
        }
        for (int64_t example = begin; example < end; example++) {
            for (int64_t channel = 0; channel < channels; channel += 8) {
                const affine_t a = affine_of(n, example, channel);
                const eight_t shifts = eight_load(shift + channel), slopes = eight_load(slope + channel);
                for (int64_t at = example * image + channel; at < (example + 1) * image; at += channels) {
                    const eight_t x = eight_subtract(eight_load(n->inputs + at), a.mean);
                    const eight_t of_set = eight_multiply_add(x, slopes, shifts);
                    eight_store(below + at, eight_multiply_add(eight_load(below + at), a.scale, of_set));
                }
            }
        }
    }
    free(plain);
    return 1;
}

#undef INLINE
#else /* variants() is empty, so Python does not call these */
#define normalise(...) 0
#define normalise_back(...) 0
#endif
