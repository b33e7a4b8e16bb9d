/* Local steps on a chain of linear layers, one client after another, so that its parameters stay in the cache.
 *
 * With A_0 the batch (an example is a row) and A_l = act_l(A_{l-1} W_l^T + b_l):
 *
 *     D_L = scale * d loss / d A_L            scale: rate / examples
 *     D_l = act_l'(A_l) * D_l                 dW_l = D_l^T A_{l-1}    db_l = sum D_l    D_{l-1} = D_l W_l
 *
 * The bits do not depend on the instruction set (see products.h). This file is included for each of them, after
 * products.h. */

/* ---- activations and losses ------------------------------------------------------------------------ */

/* e^x with an error of at most two units in the last place; x is cut to -87.3 .. 88.3. Coefficients from Cephes. */
INLINE LANES VARIANT(exponential)(LANES x) {
    x = minimum(broadcast(88.3762626647949f), maximum(broadcast(-87.3365478515625f), x));
    LANES whole = rounded(multiply(x, broadcast(1.44269504088896341f)));
    x = multiply_add(whole, broadcast(-0.693359375f), x);
    x = multiply_add(whole, broadcast(2.12194440e-4f), x);
    LANES y = multiply_add(broadcast(1.9875691500e-4f), x, broadcast(1.3981999507e-3f));
    y = multiply_add(y, x, broadcast(8.3334519073e-3f));
    y = multiply_add(y, x, broadcast(4.1665795894e-2f));
    y = multiply_add(y, x, broadcast(1.6666665459e-1f));
    y = multiply_add(y, x, broadcast(5.0000001201e-1f));
    y = add(multiply_add(y, multiply(x, x), x), broadcast(1.0f));
    return multiply(y, power_of_two(whole));
}

/* tanh x = (1 - e^{-2|x|}) / (1 + e^{-2|x|}) with the sign of x. Near 0, where this formula is inaccurate, a polynomial
 * from Cephes. */
INLINE LANES VARIANT(tanh)(LANES x) {
    LANES size = with_sign(x, broadcast(0.0f)), square = multiply(x, x);
    LANES e = VARIANT(exponential)(multiply(size, broadcast(-2.0f)));
    LANES far = with_sign(divide(subtract(broadcast(1.0f), e), add(broadcast(1.0f), e)), x);
    LANES y = multiply_add(broadcast(-5.70498872745e-3f), square, broadcast(2.06390887954e-2f));
    y = multiply_add(y, square, broadcast(-5.37397155531e-2f));
    y = multiply_add(y, square, broadcast(1.33314422036e-1f));
    y = multiply_add(y, square, broadcast(-3.33332819422e-1f));
    return where_at_most(size, broadcast(0.625f), multiply_add(multiply(y, square), x, x), far);
}

/* a <- act(factor (a + bias)) for a [rows, columns]; padding columns have no effect. */
FOR_VARIANT static void VARIANT(activate)(float *a, int64_t rows, int64_t columns, const float *bias, float factor,
                                          int64_t activation) {
    int64_t stride = padded(columns);
    for (int64_t n = 0; n < columns; n += 16) {
        LANES shift = bias ? load_first(bias + n, (int)VARIANT(lesser)(columns - n, 16)) : broadcast(0.0f);
        for (int64_t m = 0; m < rows; m++) {
            float *at = a + m * stride + n;
            LANES value = bias ? add(load(at), shift) : load(at);
            if (factor != 1)
                value = multiply(value, broadcast(factor));
            if (activation == RELU)
                value = maximum(broadcast(0.0f), value);
            if (activation == TANH)
                value = VARIANT(tanh)(value);
            store(at, value);
        }
    }
}

/* d <- act'(a) * d, both [rows, columns]: the gradient d of the loss with respect to the output a of an activation is
 * replaced by the gradient with respect to its input. */
FOR_VARIANT static void VARIANT(activation_gradient)(float *d, const float *a, int64_t rows, int64_t columns,
                                                     int64_t activation) {
    int64_t stride = padded(columns);
    if (activation == NO_ACTIVATION)
        return;
    for (int64_t at = 0; at < rows * stride; at += 16) {
        LANES value = load(a + at), slope = load(d + at);
        if (activation == RELU) {
            store(d + at, where_at_most(value, broadcast(0.0f), broadcast(0.0f), slope));
        } else {
            store(d + at, multiply(slope, multiply_add(multiply(value, broadcast(-1.0f)), value, broadcast(1.0f))));
        }
    }
}

/* d [columns] = scale * (softmax(a) - the target's unit vector). `loss` receives a row of scratch_t.losses. */
INLINE void VARIANT(cross_entropy_gradient)(float *d, const float *a, int64_t columns, int64_t target, float scale,
                                            float *loss) {
    float largest = a[0];
    for (int64_t n = 1; n < columns; n++)
        largest = a[n] > largest ? a[n] : largest;
    LANES total = broadcast(0.0f);
    for (int64_t n = 0; n < columns; n += 16) {
        int some = (int)VARIANT(lesser)(columns - n, 16);
        store_first(d + n, some, VARIANT(exponential)(subtract(load(a + n), broadcast(largest))));
        total = add(total, load_first(d + n, some));
    }
    loss[0] = largest - a[target], loss[1] = lane_sum(total);
    LANES whole = broadcast(loss[1]);
    for (int64_t n = 0; n < columns; n += 16)
        store(d + n, divide(load(d + n), whole));
    d[target] -= 1.0f;
    for (int64_t n = 0; n < columns; n += 16)
        store(d + n, multiply(load(d + n), broadcast(scale)));
}

/* d = d loss / d a of a batch, each example by its scale, both [rows, columns]. Also writes scratch_t.losses. */
FOR_VARIANT static void VARIANT(loss_gradient)(float *d, const float *a, int64_t rows, int64_t columns,
                                               const chain_t *chain, const int64_t *example, const float *scale,
                                               float *loss) {
    int64_t stride = padded(columns);
    for (int64_t m = 0; m < rows; m++, d += stride, a += stride, loss += 2) {
        if (chain->loss == CROSS_ENTROPY) {
            const int64_t target = ((const int64_t *)chain->targets)[example[m]];
            VARIANT(cross_entropy_gradient)(d, a, columns, target, scale[m], loss);
            continue;
        }
        const float y = ((const float *)chain->targets)[example[m]];
        if (chain->loss == BINARY) {
            loss[0] = (*a > 0 ? *a : 0) - y * *a, loss[1] = 1 + expf(-fabsf(*a));
        } else {
            loss[0] = (*a - y) * (*a - y) / 2, loss[1] = 1;
        }
        LANES value = load(a), target = broadcast(y);
        if (chain->loss == BINARY)
            value =
                divide(broadcast(1.0f), add(broadcast(1.0f), VARIANT(exponential)(multiply(value, broadcast(-1.0f)))));
        store(d, multiply(subtract(value, target), broadcast(scale[m])));
    }
}

/* ---- layers ----------------------------------------------------------------------------------------- */

/* out [size, padded outputs] = the output of a layer. */
FOR_VARIANT static void VARIANT(forward)(const layer_t *layer, const float *x, const float *const *rows, int64_t size,
                                         float *out) {
    VARIANT(product)(rows, size, x + layer->weight, layer->outputs, layer->inputs, out, padded(layer->outputs));
    VARIANT(activate)(out, size, layer->outputs, layer->bias < 0 ? 0 : x + layer->bias, (float)layer->factor,
                      layer->activation);
}

/* below [size, below_stride] = d W: the gradient of the loss with respect to the input of a layer, where d
 * [size, stride] is the gradient with respect to its output. */
FOR_VARIANT static void VARIANT(input_gradient)(const layer_t *layer, const float *x, const float *d, int64_t stride,
                                                int64_t size, float *below, int64_t below_stride, scratch_t *scratch) {
    const int64_t inputs = layer->inputs, outputs = layer->outputs;
    for (int64_t n = 0; n < outputs; n++)
        scratch->weight_rows[n] = x + layer->weight + n * inputs;
    VARIANT(sums)(0, d, stride, 1, outputs, scratch->weight_rows, size, inputs, below, below_stride, scratch->partial);
}

/* Write a layer's gradient (d^T rows, and the sum of d for the bias) to a vector like the parameters. With `subtracts`,
 * subtract it from the vector instead. */
FOR_VARIANT static void VARIANT(parameter_gradient)(const layer_t *layer, float *to, int subtracts, const float *d,
                                                    int64_t stride, const float *const *rows, int64_t size,
                                                    scratch_t *scratch) {
    const int64_t inputs = layer->inputs, outputs = layer->outputs;
    const float *one = scratch->ones;
    float *weight = to + layer->weight, *bias = to + layer->bias, *partial = scratch->partial;
    for (int64_t m = 0; m < size; m++)
        scratch->gradient_rows[m] = d + m * stride;
    /* In smaller layers, finding the zeros takes longer than it saves. */
    const int may_be_sparse = layer->activation != TANH && outputs >= 32 && inputs >= 96;
    if (may_be_sparse && VARIANT(mark_terms)(d, stride, size, outputs, scratch->marks)) {
        VARIANT(sparse_sums)(subtracts, d, stride, rows, size, outputs, inputs, scratch->marks, weight, partial);
    } else {
        VARIANT(sums)(subtracts, d, 1, stride, size, rows, outputs, inputs, weight, inputs, partial);
    }
    if (layer->bias >= 0)
        VARIANT(sums)(subtracts, one, 0, 0, size, scratch->gradient_rows, 1, outputs, bias, 0, partial);
}

/* ---- steps ------------------------------------------------------------------------------------------ */

/* Make one step of one client, with parameters x, over `size` examples. With `out`, write the gradient there instead;
 * `out` may be x. */
FOR_VARIANT static void VARIANT(step)(const chain_t *chain, float *x, float *out, const int64_t *example,
                                      const float *scale, int64_t size, scratch_t *scratch) {
    const int64_t last = chain->layers - 1, width = chain->layer[0].inputs;
    for (int64_t m = 0; m < size; m++)
        scratch->rows[0][m] = chain->inputs + example[m] * width;
    for (int64_t l = 0; l <= last; l++)
        VARIANT(forward)(chain->layer + l, x, scratch->rows[l], size, scratch->outputs[l]);
    VARIANT(loss_gradient)(scratch->output_gradients[last], scratch->outputs[last], size, chain->layer[last].outputs,
                           chain, example, scale, scratch->losses);
    for (int64_t l = last; l >= 0; l--) {
        const layer_t *layer = chain->layer + l;
        const int64_t stride = padded(layer->outputs);
        float *d = scratch->output_gradients[l];
        VARIANT(activation_gradient)(d, scratch->outputs[l], size, layer->outputs, layer->activation);
        for (int64_t at = 0; layer->factor != 1 && at < size * stride; at += 16)
            store(d + at, multiply(load(d + at), broadcast((float)layer->factor)));
        if (l)
            VARIANT(input_gradient)(layer, x, d, stride, size, scratch->output_gradients[l - 1], padded(layer->inputs),
                                    scratch);
        VARIANT(parameter_gradient)(layer, out ? out : x, !out, d, stride, scratch->rows[l], size, scratch);
    }
}

/* The norm of a. The squares are added in parts of 4,096 numbers, to limit rounding errors in long vectors. */
FOR_VARIANT static float VARIANT(norm)(const float *a, int64_t length) {
    LANES total = broadcast(0.0f);
    for (int64_t first = 0; first < length; first += 4096) {
        const int64_t end = VARIANT(lesser)(first + 4096, length);
        LANES part = broadcast(0.0f);
        for (int64_t i = first; i < end; i += 16) {
            LANES value = load_first(a + i, (int)VARIANT(lesser)(end - i, 16));
            part = multiply_add(value, value, part);
        }
        total = add(total, part);
    }
    return sqrtf(lane_sum(total));
}

/* The norm of a, rounded as by torch on x86: eight sums of rounded squares, then the remaining numbers, of which the
 * last up to three are added without rounding their squares. */
INLINE float VARIANT(norm_as_torch)(const float *a, int64_t length) {
    eight_t sums = eight_zero();
    int64_t i = 0;
    for (; i + 8 <= length; i += 8)
        sums = eight_add(sums, eight_multiply(eight_load(a + i), eight_load(a + i)));
    float total = eight_lane(sums, 0);
    for (int lane = 1; lane < 8; lane++)
        total += eight_lane(sums, lane);
    for (; i < length; i++)
        total = i < length / 4 * 4 ? total + a[i] * a[i] : __builtin_fmaf(a[i], a[i], total);
    return sqrtf(total);
}

/* The norm of a as row_norms() in core/vectors.py computes it: in blocks if the vector is long. */
INLINE float VARIANT(row_norm)(const float *a, int64_t length) {
    if (length <= 1000000)
        return VARIANT(norm_as_torch)(a, length);
    double total = 0.0;
    for (int64_t first = 0; first < length; first += 1024) {
        const double part = VARIANT(norm_as_torch)(a + first, VARIANT(lesser)(length - first, 1024));
        total += part * part;
    }
    return (float)sqrt(total);
}

/* Replace a gradient g by the point x + distance * g / max(||g||, 1e-12), with the bits of SAM.direction(). */
FOR_VARIANT static void VARIANT(move_uphill)(float *g, const float *x, float distance, int64_t length) {
    const LANES norm = maximum(broadcast(1e-12f), broadcast(VARIANT(row_norm)(g, length)));
    for (int64_t i = 0; i < length; i += 16) {
        const int some = (int)VARIANT(lesser)(length - i, 16);
        const LANES way = multiply(divide(load_first(g + i, some), norm), broadcast(distance));
        store_first(g + i, some, add(way, load_first(x + i, some)));
    }
}

/* x <- x - rate * v with v <- momentum * v + g, where g is the clipped gradient plus the penalties' gradients. */
FOR_VARIANT static void VARIANT(step_with_extras)(float *x, const float *gradient, const float *start, float *velocity,
                                                  float rate, const extras_t *extras, int64_t length) {
    const float norm = extras->clip < INFINITY ? VARIANT(norm)(gradient, length) : 0.0f;
    const LANES shrunk = broadcast(norm > extras->clip ? extras->clip / norm : 1.0f), minus = broadcast(-1.0f);
    const LANES decay = broadcast(extras->weight_decay), prox = broadcast(extras->prox),
                momentum = broadcast(extras->momentum), down = broadcast(-rate);
    for (int64_t i = 0; i < length; i += 16) {
        const int some = (int)VARIANT(lesser)(length - i, 16);
        const LANES here = load_first(x + i, some);
        LANES g = multiply(load_first(gradient + i, some), shrunk);
        if (extras->weight_decay)
            g = multiply_add(decay, here, g);
        if (extras->prox)
            g = multiply_add(prox, multiply_add(minus, load_first(start + i, some), here), g);
        if (velocity) {
            g = multiply_add(momentum, load_first(velocity + i, some), g);
            store_first(velocity + i, some, g);
        }
        store_first(x + i, some, multiply_add(down, g, here));
    }
}

/* Add g to the total, and return scale (g - minus) + plus, for `some` numbers from the position `at` on. */
INLINE LANES VARIANT(corrected)(LANES g, correction_t by, int64_t at, int some) {
    if (by.total)
        store_first(by.total + at, some, add(load_first(by.total + at, some), g));
    if (by.minus)
        g = subtract(g, load_first(by.minus + at, some));
    g = multiply(broadcast(by.scale), g);
    return by.plus ? add(g, load_first(by.plus + at, some)) : g;
}

/* A step after a correction of the gradient, for the client whose vectors begin at `first`. Products and sums are
 * rounded one by one, as by torch in the rule's direction() and in LocalSGD.apply_gradient(), which gives their bits. */
FOR_VARIANT static void VARIANT(corrected_step)(float *x, const float *gradient, const float *start, float *velocity,
                                                float rate, extras_t extras, correction_t by, int64_t first,
                                                int64_t length) {
    for (int64_t i = 0; i < length; i += 16) {
        const int some = (int)VARIANT(lesser)(length - i, 16);
        const LANES here = load_first(x + i, some);
        LANES g = VARIANT(corrected)(load_first(gradient + i, some), by, first + i, some);
        if (extras.weight_decay)
            g = add(g, multiply(broadcast(extras.weight_decay), here));
        if (extras.prox)
            g = add(g, multiply(broadcast(extras.prox), subtract(here, load_first(start + i, some))));
        if (velocity) {
            g = add(multiply(broadcast(extras.momentum), load_first(velocity + i, some)), g);
            store_first(velocity + i, some, g);
        }
        store_first(x + i, some, multiply_add(broadcast(-rate), g, here));
    }
}

/* Only the correction, of gradient + decay x, for steps that need the norm of the whole direction. */
FOR_VARIANT static void VARIANT(correct)(float *direction, const float *gradient, const float *x, float decay,
                                         correction_t by, int64_t length) {
    for (int64_t i = 0; i < length; i += 16) {
        const int some = (int)VARIANT(lesser)(length - i, 16);
        LANES g = load_first(gradient + i, some);
        if (decay)
            g = add(g, multiply(broadcast(decay), load_first(x + i, some)));
        store_first(direction + i, some, VARIANT(corrected)(g, by, i, some));
    }
}

/* x <- x - start. Returns whether the whole result is finite. */
INLINE uint8_t VARIANT(subtract_start)(float *x, const float *start, int64_t length) {
    LANES zero_if_finite = broadcast(0.0f);
    for (int64_t i = 0; i < length; i += 16) {
        const int some = (int)VARIANT(lesser)(length - i, 16);
        const LANES left = subtract(load_first(x + i, some), load_first(start + i, some));
        zero_if_finite =
            multiply_add(left, broadcast(0.0f), zero_if_finite); /* NaN after the first number that is not finite */
        store_first(x + i, some, left);
    }
    return lane_sum(zero_if_finite) == 0.0f;
}

/* Make all steps of one client after another. Returns 0 if interrupted. */
FOR_VARIANT static int VARIANT(train)(const chain_t *chain, const training_t *training, scratch_t *scratch) {
    const int64_t size = training->size, length = chain->parameters;
    int64_t since_check = 0;
    for (int64_t client = 0; client < training->clients; client++) {
        float *x = training->x + client * training->x_stride,
              *out = training->out ? training->out + client * training->out_stride : 0;
        float *velocity = training->velocity ? training->velocity + client * training->x_stride : 0;
        const float *start = training->start + client * training->start_stride;
        double *losses = training->losses ? training->losses + 2 * client : 0;
        if (training->copies_start)
            memcpy(x, start, (size_t)length * sizeof *x);
        for (int64_t step = 0; step < training->steps && client < training->running[step]; step++) {
            const int64_t at = (step * training->clients + client) * size;
            const float *scale = training->scale + at;
            if ((since_check += size * length) > CHECK_INTERVAL) {
                if (training->interrupted())
                    return 0;
                since_check = 0;
            }
            if (training->extras) {
                VARIANT(step)(chain, x, scratch->gradient, training->rows + at, scale, size, scratch);
                add_loss(losses, scratch, scale, size);
                if (training->correction && training->correction->uphill) {
                    float *point = scratch->gradient;
                    VARIANT(move_uphill)(point, x, training->correction->uphill, length);
                    VARIANT(step)(chain, point, point, training->rows + at, scale, size, scratch);
                }
                if (training->correction) {
                    VARIANT(corrected_step)(x, scratch->gradient, start, velocity, training->rate[client],
                                            *training->extras, *training->correction, client * length, length);
                } else {
                    VARIANT(step_with_extras)(x, scratch->gradient, start, velocity, training->rate[client],
                                              training->extras, length);
                }
                continue;
            }
            if (training->rate) {
                for (int64_t m = 0; m < size; m++)
                    scratch->scale[m] = scale[m] * training->rate[client];
                scale = scratch->scale;
            }
            VARIANT(step)(chain, x, out, training->rows + at, scale, size, scratch);
            add_loss(losses, scratch, training->scale + at, size);
        }
        if (training->subtracts_start)
            training->finite[client] = VARIANT(subtract_start)(x, start, length);
    }
    return 1;
}

#undef load
#undef load_first
#undef store
#undef store_first
#undef broadcast
#undef add
#undef subtract
#undef multiply
#undef divide
#undef multiply_add
#undef maximum
#undef minimum
#undef where_at_most
#undef with_sign
#undef rounded
#undef power_of_two
#undef lane_sum
#undef UNROLL
#undef DOT_ROWS
#undef DOT_OUTPUTS
#undef SUM_ROWS
#undef SUM_BLOCKS
#undef PLANE_BLOCKS
#undef PARTS
#undef PART
#undef part_zero
#undef part_load
#undef part_multiply_add
#undef joined
#undef LANES
#undef VARIANT
#undef FOR_VARIANT
#undef INLINE
