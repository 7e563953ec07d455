"use strict";
// Shows the prediction that was made beforehand for where the sliders stand.
{
  const form = document.getElementById("what-if");
  if (form) {
    const { values, cells } = JSON.parse(document.getElementById("grid").textContent);
    const sliders = [...form.querySelectorAll("input")];
    const rows = [...form.querySelectorAll("tbody tr")];
    const cell = () =>
      cells[sliders.reduce((at, slider, i) => at * values[i].length + slider.valueAsNumber, 0)];
    const show = () => {
      sliders.forEach((slider, i) => {
        const value = values[i][slider.valueAsNumber];
        slider.setAttribute("aria-valuetext", value);
        slider.nextElementSibling.textContent = value;
      });
      rows.forEach((row, i) => { row.cells[2].textContent = cell()[i]; });
      form.querySelector("[role=status]").textContent = cell().at(-1);
    };
    rows.forEach((row, i) => { row.cells[1].textContent = cell()[i]; });
    form.addEventListener("input", show);
    form.addEventListener("reset", () => setTimeout(show));
    form.hidden = false;
    show();
  }
}
