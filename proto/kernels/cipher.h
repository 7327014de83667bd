/* Calls of the ciphers, found at run time: AEGIS-128X2 in libaegis, AES-128-GCM in libcrypto.
 *
 * Keys and message numbers are chosen in sealing.py. Nothing here needs the GIL.
 */
#define KEY_BYTES 16
#define TAG_BYTES 16

enum { AES_GCM, AEGIS };
enum { EVP_CTRL_GCM_GET_TAG = 0x10, EVP_CTRL_GCM_SET_TAG = 0x11 };

static struct {
    void *(*new_context)(void);
    void (*free_context)(void *);
    const void *(*aes_128_gcm)(void);
    int (*init)(void *, const void *, void *, const void *, const void *, int);
    int (*update)(void *, void *, int *, const void *, int);
    int (*final)(void *, void *, int *);
    int (*control)(void *, int, int, void *);
} evp;

static PyObject *bind_aes(PyObject *Py_UNUSED(module), PyObject *args) {
    static const char *const names[] = {
        "EVP_CIPHER_CTX_new", "EVP_CIPHER_CTX_free", "EVP_aes_128_gcm",    "EVP_CipherInit_ex",
        "EVP_CipherUpdate",   "EVP_CipherFinal_ex",  "EVP_CIPHER_CTX_ctrl"};
    return bind_functions(args, names, &evp, sizeof evp);
}

static struct {
    int (*encrypt)(void *out, size_t tag_bytes, const void *plain, size_t nbytes, const void *head,
                   size_t head_bytes, const void *nonce, const void *key);
    int (*decrypt)(void *out, const void *sealed, size_t nbytes, size_t tag_bytes, const void *head,
                   size_t head_bytes, const void *nonce, const void *key);
} aegis;

static PyObject *bind_aegis(PyObject *Py_UNUSED(module), PyObject *args) {
    unsigned long long encrypt, decrypt;
    if (!PyArg_ParseTuple(args, "KK:bind_aegis", &encrypt, &decrypt)) return NULL;
    aegis.encrypt = (void *)(uintptr_t)encrypt, aegis.decrypt = (void *)(uintptr_t)decrypt;
    return Py_NewRef(Py_None);
}

/* A cipher, its key, and the number of a message, which is its nonce. */
typedef struct {
    int cipher;
    unsigned char key[KEY_BYTES];
    long long number;
} Secret;

/* Return the context that AES-GCM needs below, or NULL if libcrypto is unavailable. */
static void *create_aes(void) {
    void *context = evp.new_context ? evp.new_context() : NULL;
    if (!context || evp.init(context, evp.aes_128_gcm(), NULL, NULL, NULL, 1) == 1) return context;
    evp.free_context(context);
    return NULL;
}

/* All supported processors are little-endian. AES-GCM reads the first 12 bytes. */
#define NONCE(secret) ((const long long[2]){(secret)->number, 0})

static bool apply_aes(void *context, int encrypt, const Secret *secret, const void *head,
                      size_t head_bytes, const void *from, void *to, size_t nbytes) {
    int written;
    return context && head_bytes <= INT_MAX && nbytes <= INT_MAX &&
           evp.init(context, NULL, NULL, secret->key, NONCE(secret), encrypt) == 1 &&
           (!head_bytes || evp.update(context, NULL, &written, head, head_bytes) == 1) &&
           (!nbytes || evp.update(context, to, &written, from, nbytes) == 1);
}

/* Write the ciphertext of `plain` and its tag to `out`. */
static bool seal_body(void *context, const Secret *secret, const void *head, size_t head_bytes,
                      const void *plain, size_t nbytes, char *out) {
    if (secret->cipher == AEGIS)
        return aegis.encrypt(out, TAG_BYTES, plain, nbytes, head, head_bytes, NONCE(secret),
                             secret->key) == 0;
    int written;
    return apply_aes(context, 1, secret, head, head_bytes, plain, out, nbytes) &&
           evp.final(context, out + nbytes, &written) == 1 &&
           evp.control(context, EVP_CTRL_GCM_GET_TAG, TAG_BYTES, out + nbytes) == 1;
}

/* Decrypt a body, which ends with its tag, in place. Return whether it is authentic. */
static bool unseal_body(void *context, const Secret *secret, const void *head, size_t head_bytes,
                        char *body, size_t nbytes) {
    if (nbytes < TAG_BYTES) return false;
    if (secret->cipher == AEGIS)
        return aegis.decrypt(body, body, nbytes, TAG_BYTES, head, head_bytes, NONCE(secret),
                             secret->key) == 0;
    int written;
    char *tag = body + nbytes - TAG_BYTES;
    return apply_aes(context, 0, secret, head, head_bytes, body, body, nbytes - TAG_BYTES) &&
           evp.control(context, EVP_CTRL_GCM_SET_TAG, TAG_BYTES, tag) == 1 &&
           evp.final(context, tag, &written) == 1;
}
