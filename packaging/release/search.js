// Searches the manual.

/**
 * Returns the pages that contain all words, those with a word in the title first.
 * @param {typeof PAGES} pages
 * @param {string} query
 */
function find(pages, query) {
  const words = query.toLowerCase().split(/\s+/).filter(Boolean);
  if (words.length === 0) return [];
  const found = [];
  for (const [address, title, text] of pages) {
    const lower = text.toLowerCase();
    if (!words.every((word) => lower.includes(word) || title.toLowerCase().includes(word))) continue;
    const at = Math.max(0, lower.indexOf(words[0]) - 60);
    const named = words.filter((word) => title.toLowerCase().includes(word)).length;
    found.push({ address, title, excerpt: text.slice(at, at + 200), named });
  }
  return found.sort((a, b) => b.named - a.named).slice(0, 30);
}

if (typeof document !== "undefined") {
  const input = /** @type {HTMLInputElement} */ (document.getElementById("search"));
  const list = /** @type {HTMLElement} */ (document.getElementById("found"));
  input.addEventListener("input", () => {
    list.replaceChildren(
      ...find(PAGES, input.value).map(({ address, title, excerpt }) => {
        const link = document.createElement("a");
        link.href = input.dataset.up + address;
        link.textContent = title;
        const item = document.createElement("li");
        item.append(link, " ", excerpt);
        return item;
      }),
    );
  });
}
