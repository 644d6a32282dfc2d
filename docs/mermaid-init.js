// Draws the book's diagrams in the colours of its theme. This replaces the script of mdbook-mermaid
// 0.17, which looks for the buttons of an earlier mdBook.
{
  const page = document.documentElement;
  const isDark = () => ["ayu", "coal", "navy"].some((theme) => page.classList.contains(theme));
  const wasDark = isDark();
  mermaid.initialize({ startOnLoad: true, theme: wasDark ? "dark" : "default", sequence: { mirrorActors: false } });
  new MutationObserver(() => {
    if (isDark() !== wasDark) location.reload();
  }).observe(page, { attributeFilter: ["class"] });
}
